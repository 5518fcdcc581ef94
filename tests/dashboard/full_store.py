"""A server in memory whose namespace ``team`` has each kind of object, for tests that are derived from the route table.

A route with a new path parameter needs its values in ``FullStore.values``, and a new required field needs an example
in ``FullStore.complete``.
"""

import asyncio
import base64
import contextlib
import datetime as dt
import hashlib
import itertools
import re
from types import SimpleNamespace
from unittest import mock
from urllib.parse import quote

from blixard.config.settings import Settings
from blixard.domain.cell import Shown
from blixard.domain.identifiers.ids import new_id
from blixard.domain.person import KnownPerson
from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from blixard.protocol import routes
from blixard.protocol.route import ROLE_SCOPES, AccessRole
from blixard.sandboxes import programs
from blixard.sandboxes.agent import messages
from blixard.sandboxes.fleet.router import SandboxRouter
from blixard.sandboxes.programs import Spool
from blixard.server.dashboard.routing import PAGES
from tests.dashboard.visitor import UI, Visitor
from tests.support import memory_fleet
from tests.support.keeper import reply_without_tmp
from tests.unit.server.api.harness import OFFER, open_api

NAMESPACE = "team"
ROLES = (AccessRole.VIEWER, AccessRole.EDITOR, AccessRole.ADMIN, AccessRole.OWNER)
"""The roles that can log in."""
COMMAND = {"kind": "command", "argv": ["sh", "-c", "echo one\necho  'two'"]}
FUNCTION = {"kind": "function", "function": "shop:price"}
NOT_OFFERED = {
    "cluster/tokens",  # Only in a cluster.
    "sandboxes/{sandbox}/rollback",  # Only while the sandbox's worker is lost.
}
LAST = ("/retry", "/cancel", "/remove", "/stop", "/drain", "/revoke", "jobs/selected", "jobs/all", "logout")
"""The actions after which others are no longer offered, in order."""
_PARAMETER = re.compile(r"\(\?P<(\w+)>\[\^/\]\+\)")


def path_of(page):
    """Return a route's path as the table has it, such as ``jobs/{job_id}``."""
    return _PARAMETER.sub(r"{\1}", page.pattern.pattern)


async def open_all(store, visitor):
    """Return every page of the route table, for every object."""
    pages = [page for page in PAGES if page.method == "GET"]
    return [await visitor.open(address) for page in pages for address in store.addresses(page)]


class FullStore:
    def __init__(self, api, receiver):
        self.api = api
        self.receiver = receiver
        """The URL of a server on loopback that accepts webhooks."""
        self.jobs = {}
        """IDs by a word for the job's situation, such as ``failed``."""
        self.values = {}
        """The values of each path parameter."""
        self.queries = {}
        """The query strings of the pages that need one, by path."""
        self._numbers = itertools.count(1)

    async def ask(self, method, path, body=None, *, namespace=NAMESPACE, **options):
        """Call the API as the server's user."""
        headers = {"Blixard-Namespace": namespace, "Content-Type": "application/json"} | options.pop("headers", {})
        response = await self.api.trusted.request(method, path, json=body, headers=headers, **options)
        assert response.is_success, response.text
        return response.json() if response.content else None

    async def create_token(self, role):
        body = {"name": f"{role} {next(self._numbers)}", "scopes": ROLE_SCOPES[role]}
        return await self.ask("POST", "/tokens", body, namespace="default" if role == "owner" else NAMESPACE)

    async def log_in(self, role):
        """Return a browser that is logged in with a new token, and shows the namespace."""
        visitor = Visitor(self.api, f"{UI}@{NAMESPACE}/" if role == "owner" else UI)
        assert (await visitor.log_in((await self.create_token(role))["secret"])).status == 200
        return visitor

    def addresses(self, page):
        """Return a route's addresses, one for each object that it can concern."""
        path, names = path_of(page), _PARAMETER.findall(page.pattern.pattern)
        choices = itertools.product(*(self.values[name] for name in names))
        paths = [
            path.format(**{name: quote(value, safe="") for name, value in zip(names, choice, strict=True)})
            for choice in choices
        ]
        return [f"{each}?{query}" if query else each for each in paths for query in self.queries.get(path, [""])]

    def complete(self, form):
        """Return the fields that a user must fill in before a form can be submitted."""
        examples = {
            "name": f"NEW_{next(self._numbers)}",
            "command": "echo hello",
            "url": self.receiver,
            "value": "a new value",
            "role": "viewer",
            "kind": "group",
            "to_queue": "other",
            "time": "12:00",
            "code": self.values["code"][0],
        }
        needs = {
            "paused-functions": {"name": "failed"},
            "schedules": {"every": "5"},
            "limits": {"concurrency": "3"},
            "queues/{queue}/limit": {"concurrency": "3"},
            "jobs/selected": {"id": form.choices.get("id")},
        }
        fields = {name: examples[name] for name in form.required} | needs.get(path_of(form.route), {})
        return {name: value for name, value in fields.items() if not any(form.fields.get(name, ()))}

    async def submit(self, name, payload=COMMAND, *, job=None, **spec):
        body = {"spec": {"name": name, "payload": payload, "retry": {"retries": 0}, **spec}, "jobs": [job or {}]}
        (self.jobs[name],) = (await self.ask("POST", "/jobs", body))["ids"]
        return self.jobs[name]

    async def sync(self, **report):
        number = next(self._numbers)
        body = {"session": "worker_own", "number": number, "seen": number - 1, **report}
        return await self.ask("POST", "/workers/worker_own/sync", body)

    async def start(self, output=""):
        """Start the next job on the namespace's worker, and return the reference of its attempt."""
        (claimed,) = (await self.sync(want=1, free_cpus=4, free_memory_mb=4096))["claimed"]
        ref, now = claimed["ref"], self.api.plane.clock.now()
        await self.sync(started=[[ref, now]])
        if output:
            records = [[now, "stdout", base64.b64encode(output.encode()).decode()]]
            await self.ask("POST", "/workers/worker_own/logs", [{"ref": ref, "offset": 0, "records": records}])
        return ref

    async def finish(self, ref, kind="completed", **outcome):
        if kind == "failed":
            outcome = {"exit_code": 1, "error": {"type": "ValueError", "message": f"{ref[1]} broke"}} | outcome
        await self.sync(finished=[{"ref": ref, "outcome": {"kind": kind, **outcome}}])

    async def call(self, ref, kind, payload):
        """Make a job's call to its worker."""
        body = {"ref": ref, "number": next(self._numbers), "kind": kind, "payload": payload}
        return (await self.ask("POST", "/workers/worker_own/calls", body))["payload"]


async def _add_jobs(store):
    offer = OFFER | {"labels": WORKER_FEATURE_LABELS}
    await store.ask("POST", "/workers", {"name": "own", "offer": offer, "session": "worker_own"})
    result = b'"' + b"x" * 100 + b'"'
    digest = hashlib.sha256(result).hexdigest()
    await store.ask("PUT", f"/blobs/{digest}", content=result, headers={"Content-Type": "application/octet-stream"})
    await store.submit("completed", FUNCTION, job={"arguments": [[1.0, "two"], {"three": 2**63}]}, tags=["a b", "c"])
    await store.finish(await store.start("done\n"), exit_code=0, result_blob=digest)
    for name in ("ignored", "failed"):
        await store.submit(name, queue="mail")
        await store.finish(await store.start("it broke\n"), "failed")
    await store.submit("waiting", FUNCTION, job={"arguments": [[], {}]})
    ref = await store.start()
    await store.call(ref, "wait", {"position": 0, "name": "approve or reject", "names": ["approve", "reject"]})
    await store.finish(ref, "suspended")
    await store.submit("running", limits=[{"name": "api"}])
    await store.start("working\n")
    await store.submit("delayed", job={"delay": 7 * 86_400})
    stuck = await store.submit("stuck", requirements={"labels": {"gpu": "a100"}})
    await store.submit("blocked", job={"after": [{"job": stuck}]})
    await store.ask("POST", f"/jobs/{await store.submit('cancelled')}/cancel")
    await store.submit("paused", queue="paused")
    await store.ask("POST", "/queues/paused/pause")
    batch = (await store.ask("POST", "/batches", {"name": "parts", "identity": "0" * 64, "total": 2}))["id"]
    spec = {"name": "part", "payload": COMMAND, "requirements": {"labels": {"gpu": "a100"}}}
    await store.ask("POST", "/jobs", {"spec": spec, "jobs": [{}, {}], "batch": batch, "first_index": 0})
    await store.api.plane.maintenance.update_history()
    problems = [str(problem["id"]) for problem in (await store.ask("GET", routes.JOB_PROBLEMS.path))["problems"]]
    await store.ask("POST", routes.IGNORE_PROBLEM.path.format(problem=problems[-1]), {})
    store.values |= {"job_id": list(store.jobs.values()), "batch_id": [batch], "digest": [digest], "problem": problems}
    store.queries["jobs/all"] = [f"action={action}&filter=" for action in ("retry", "cancel", "move", "delete")]
    store.queries["jobs/selected"] = [f"action=retry&filter=&id={store.jobs['failed']}&id={store.jobs['delayed']}"]
    store.queries["problems"] = ["", "ignored=1"]


async def _add_rules(store):
    await store.ask("PUT", "/queues/mail/limit", {"concurrency": 2, "rate": "5/s", "burst": 9})
    await store.ask("POST", routes.PAUSE_FUNCTION.path, {"name": "paused"})
    await store.ask("PUT", "/apps/shop", routes.DEPLOY.example)
    cron = {"spec": {"name": "sh", "payload": COMMAND}, "timing": {"cron": "0 3 1 1 *", "timezone": "UTC"}}
    await store.ask("PUT", "/schedules/yearly", {"schedule": cron})
    interval = {"spec": {"name": "shop.price", "payload": FUNCTION}, "timing": {"every": 86_400}}
    await store.ask("PUT", "/schedules/paused", {"schedule": interval | {"job": {"arguments": [[1.0], {}]}}})
    await store.ask("POST", "/schedules/paused/pause")
    for name in ("deploy", "paused"):
        await store.ask("PUT", f"/triggers/{name}", {"trigger": {"source": "github", "spec": cron["spec"]}})
    await store.ask("POST", "/triggers/paused/pause")
    for name in ("alerts", "dead"):
        await store.ask("POST", "/webhooks", {"name": name, "url": store.receiver})
    store.api.plane.database._connections[0].execute("UPDATE webhooks SET state = 'dead' WHERE name = 'dead'")
    await store.ask("PUT", "/secrets/API_KEY", {"value": "a secret value"})
    await store.ask("PUT", "/secrets/proxied", {"value": "a proxied value", "host": "api.example.com"})
    store.values |= {"queue": ["mail", "paused"], "limit": ["api"], "schedule": ["yearly", "paused"]}
    store.values |= {"trigger": ["deploy", "paused"], "webhook": ["alerts", "dead"], "secret": ["API_KEY", "proxied"]}


async def _add_workers(store):
    await store.ask("POST", "/workers", {"name": "cordoned", "offer": OFFER, "session": "worker_cordoned"})
    await store.ask("POST", "/workers/worker_cordoned/cordon")
    shared = await store.ask("POST", "/tokens", {"name": "shared", "scopes": ["worker"]}, namespace="*")
    body = {"name": "shared", "offer": OFFER, "session": "worker_shared"}
    await store.ask("POST", "/workers", body, namespace="*", headers={"Authorization": f"Bearer {shared['secret']}"})
    store.values["session"] = ["worker_own", "worker_cordoned", "worker_shared"]


async def _add_people(store):
    await store.ask("POST", routes.SET_MEMBER.path, {"kind": "group", "name": "staff", "role": "editor"})
    person = KnownPerson(issuer="issuer", subject="1", name="user", email="user@example.com", groups=("staff",))
    await store.api.plane.people.register_login(person)
    token = await store.create_token(AccessRole.WORKER)
    codes = [
        (await store.ask("POST", "/sign-in", {"digest": digit * 64, "client": "laptop"}))["code"] for digit in "01"
    ]
    store.values |= {"person": [person.id], "token_id": [token["token"]["id"]], "code": codes}
    store.queries["confirm"] = ["", *(f"code={code}" for code in codes)]


def _answer_as_agent(command):
    """Answer for a sandbox with one file, whose cells display a table."""
    if isinstance(command, messages.RunCell):
        shown = messages.CellOutput(command.number, Shown(data={"text/plain": "1", "text/html": "<b>1</b>"}))
        frames = (messages.AgentReply(command.number), shown, messages.ProgramEnded(command.number, 0))
        return b"".join(map(messages.encode_frame, frames))
    entry = messages.DirectoryEntry("notes.txt", "file", 5, dt.datetime.now(dt.UTC))
    values = {messages.ListDirectory: [entry], messages.ReadChunk: messages.FileChunk(b"notes", 5)}
    return reply_without_tmp(command, values.get(type(command), 0))


async def _add_sandboxes(store):
    ids = []
    for name, secrets in (("running", []), ("secret", ["API_KEY"]), ("paused", [])):
        ids.append(
            (await store.ask("POST", "/sandboxes", {"id": new_id("box"), "name": name, "secrets": secrets}))["id"]
        )
        await store.ask("POST", routes.RUN_CELL.path.format(sandbox=name), {"id": "cell", "code": "1", "wait": 5})
    await store.ask("POST", "/sandboxes/paused/pause")
    store.values |= {"sandbox": ids, "program": ["cell"], "value": ["0"]}
    store.queries["sandboxes/{sandbox}/file"] = ["path=notes.txt"]


async def _accept_webhook(reader, writer):
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
    await reader.read()
    writer.close()


@contextlib.asynccontextmanager
async def open_full_store(directory):
    settings = Settings.model_validate({"storage": {"data_dir": directory / "server"}, "sandbox": {"local": False}})
    config = {"allow_private_webhooks": True, "make_sandboxes": lambda plane: SandboxRouter(plane, settings)}
    async with contextlib.AsyncExitStack() as stack:
        for name in ("sync_file_system", "sync_path"):
            stack.enter_context(mock.patch(f"blixard.sandboxes.syncing.{name}"))
        spools = stack.enter_context(contextlib.ExitStack())  # A worker that is killed leaves its programs' files open.
        stack.enter_context(
            mock.patch.object(programs, "Spool", lambda path: spools.enter_context(contextlib.closing(Spool(path))))
        )
        receiver = await stack.enter_async_context(await asyncio.start_server(_accept_webhook, "127.0.0.1", 0))
        api = await stack.enter_async_context(open_api(directory, lease_seconds=600, **config))
        store = FullStore(api, f"http://127.0.0.1:{receiver.sockets[0].getsockname()[1]}/")
        await store.ask("PUT", f"/namespaces/{NAMESPACE}", namespace="default")
        await store.ask("PUT", "/limits/api", {"concurrency": 2})
        fleet = SimpleNamespace(plane=api.plane, router=api.plane.sandboxes, directory=directory, sessions=[])
        worker = memory_fleet.Worker(fleet, "sandboxes", NAMESPACE, _answer_as_agent)
        stack.push_async_callback(worker.kill)
        for add in (_add_jobs, _add_rules, _add_workers, _add_people):
            await add(store)
        await worker.connect()
        await _add_sandboxes(store)
        yield store
