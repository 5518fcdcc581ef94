"""Runs the customer's jobs on real servers, erases them as the manual says, and checks what is left."""

import asyncio
import hmac
import json
import os
import shutil
import sys

import httpx

from blixard.cli.local_store import find_database
from tests.conformance.services.receiver import Receiver, answer
from tests.support.erasure import customer
from tests.support.erasure.customer import TAG, mark
from tests.support.erasure.search import WITHOUT_GRACE, search_columns, search_files
from tests.support.processes import run
from tests.waiting import PATIENCE, until_async

REMAINING = {
    "events.job_id": {"after"},
    "history_series.queue": {"queue"},
    "queues.name": {"queue"},
    "trigger_bodies.delivery": {"deliveryid"},
    "trigger_bodies.type": {"deliverytype"},
    "trigger_deliveries.delivery": {"deliveryid"},
    "trigger_deliveries.type": {"deliverytype"},
}
"""The markers that stay. Each needs a row among the remaining copies in ``docs/reference/bulk.md``."""
RAFT_FILES = ("store/logs", "store/state_machine/snapshots")
"""A cluster's replicated log and snapshots, which the manual lists too."""
WITHOUT_MARKER = {
    "operators' settings, and records of machines and people": """
        actors audit function_pauses functions images join_tokens limits members namespaces nodes outboxes people quotas
        removed_limits sandbox_workers sandboxes schema_migrations secrets sessions sign_ins store_facts tokens triggers
        webhooks schedules.id schedules.name schedules.origin schedules.problem events.name events.reason
        schedules.declaration
    """,
    "keywords, digests and generated ids, in any table": """
        .namespace .state .outcome .kind .digest .object_digest .session .worker .batch .trigger_id
    """,
    "keywords, digests and generated ids": """
        artifacts.content_type batches.id batches.identity batches.removed_state dependencies.condition
        dependencies.parent_state events.type job_histories.staged_spec job_histories.staged_unread jobs.arguments_blob
        jobs.result_blob jobs.scheduled_root jobs.unique_scope journal.key placement_classes.isolation
        placement_classes.submitter placement_classes.worker_type reservations.outlasting schedules.last_job steps.blob
        webhook_deliveries worker_failures.key published_values.mark stream_owners.hidden_by
    """,
    "in rows that are deleted with their job or map": """
        batches.request_key blob_refs.owner job_histories.staged_arguments job_warnings jobs.results released_keys
        step_errors.error
    """,
    "the names of classes, in rows that are deleted with their job": """
        .types job_histories.continued_types job_histories.staged_types
    """,
    "digests, and ciphertext whose key only a browser has": "form_keys",
    "about deliveries that started no job": "trigger_deliveries.reason",
    "always empty, or filled only by a release before 0.10": "intake stream_values",
}
"""The tables and columns that get no marker, by reason. Every other text column of the schema must get one."""


async def serve(machine, *options):
    """Start a server without a worker, and without the grace period of ``prune --unused``."""
    command = [sys.executable, "-c", WITHOUT_GRACE, "--data-dir", machine.data_dir, "serve", "--no-worker", *options]
    environment = os.environ | {"BLIXARD_WEBHOOKS__ALLOW_PRIVATE": "true"}
    await machine.spawn(command, ready="listening on", env=environment)


async def check_erasure(servers, worker, home):
    """Check the running ``servers``, which are one standalone host or the nodes of a cluster.

    The worker shares the data directory of the first.
    """
    first = servers[0]
    worker.data_dir = first.data_dir
    await worker.work(first.url)
    async with Receiver(lambda _: answer("500 Broken")) as receiver:  # The webhook's events stay unsent.
        await first.call("webhook", "add", receiver.url)
        await submit_jobs(first, home)
        await first.see(lambda _: receiver.messages, "webhook", "list")
    await first.see(bool, "problems")
    await check_markers_are_stored(first)

    if len(servers) == 1:  # A cluster's sandboxes need a worker that offers them.
        await first.call("sandbox", "create", mark("sandbox"), "--env", f"CUSTOMER={mark('variable')}")
        await first.call("sandbox", "delete", mark("sandbox"))
    await first.call("cancel", "--tag", TAG, "--yes")
    await first.call("schedule", "remove", "yearly")
    await first.call("secret", "remove", mark("secrets").upper())
    await first.call("prune", "--tag", TAG, "--children", "--unused", "--yes")
    for node in servers[1:]:
        await node.see(lambda jobs: not jobs, "jobs")
        await node.call("prune", "--unused")
    await first.call("backup", str(home / "backup"))
    if len(servers) > 1:  # The nodes' SQLite can leave a few rows in the unused parts of pages.
        await worker.stop()
        await asyncio.gather(*(node.stop() for node in servers))
        await asyncio.gather(*(node.call("compact") for node in servers))

    remaining = set().union(*REMAINING.values())
    assert search_files(home / "backup") == remaining
    for node in servers:
        database, _ = find_database(node.data_dir)
        assert {column: kinds for column, kinds in search_columns(database).items() if kinds} == REMAINING
        assert search_files(node.data_dir, without=RAFT_FILES) == remaining


async def submit_jobs(server, home):
    (home / "secret").write_text("value")
    await server.call("secret", "set", mark("secrets").upper(), "--file", str(home / "secret"))
    await server.call("limit", "set", "mail", "--concurrency", "5")
    await server.call("submit", "--id", mark("after"), "--tag", TAG, "--", "echo", mark("command"))
    await deliver(server)
    code = home / "code"
    code.mkdir()
    shutil.copy(customer.__file__, code)
    environment = os.environ | {"BLIXARD_SERVER": server.url}
    program = [sys.executable, "-c", "import customer; customer.main()"]
    status, _, errors = await run(program, cwd=code, env=environment)
    assert status == 0, errors


async def deliver(server):
    options = ("--from", "github", "--tag", TAG, "--json")
    added = json.loads(await server.call("trigger", "add", "paid", *options, "--", "cat"))
    body = json.dumps({"text": mark("delivery")}).encode()
    headers = {
        "content-type": "application/json",
        "x-github-delivery": mark("delivery_id"),
        "x-github-event": mark("delivery_type"),
        "x-hub-signature-256": "sha256=" + hmac.new(added["secret"].encode(), body, "sha256").hexdigest(),
    }
    async with httpx.AsyncClient(trust_env=False, timeout=PATIENCE) as http:
        response = await http.post(server.url + added["trigger"]["path"], content=body, headers=headers)
    await server.call("wait", response.json()["job"])


async def check_markers_are_stored(server):
    """Check that every option and every column has a marker, so that none passes for lack of one."""
    database, _ = find_database(server.data_dir)

    async def is_counted():
        return "scheduled" in search_columns(database)["history_series.name"]

    await until_async(is_counted, "the history has the last job")
    options = {name.replace("_", "") for name in customer.list_marked_options()} - {"retries"}
    assert options - search_files(server.data_dir) == set()
    exempt = set(" ".join(WITHOUT_MARKER.values()).split())
    unmarked = [column.partition(".") for column, kinds in search_columns(database).items() if not kinds]
    forgotten = [
        f"{table}.{name}" for table, _, name in unmarked if not {table, f".{name}", f"{table}.{name}"} & exempt
    ]
    assert not forgotten, "give these columns a marker, or add them to WITHOUT_MARKER"
