"""Real servers whose clock libfaketime moves, and retention periods with the wrong unit."""

import asyncio
import datetime as dt
import re
import time

import pytest

from tests.cluster.operator import Machine, form_cluster, program
from tests.counterparts.mistakes.fake_time import preload_faketime
from tests.support import own_user
from tests.support.processes import run
from tests.waiting import PATIENCE, until_async

DAY = 86_400
YEAR = 366 * DAY
MINIMAL = ("--isolation", "minimal")


class Host(Machine):
    """Only its server sees the false time. The monotonic clocks stay right, as when a clock is set."""

    def __init__(self, directory, name):
        super().__init__(directory, name)
        self._offset_file = directory / f"{name}.offset"
        self.settings = {"MAINTENANCE__PRUNE_INTERVAL": "0.1s", "MAINTENANCE__INTERVAL": "0.1s"}
        self.set_clock(0)

    def set_clock(self, offset):
        draft = self._offset_file.with_suffix(".new")
        draft.write_text(f"{offset:+d}\n")
        draft.replace(self._offset_file)

    def build_command(self, *words):
        return [
            *preload_faketime(f"FAKETIME_TIMESTAMP_FILE={self._offset_file}", "FAKETIME_NO_CACHE=1"),
            *(f"BLIXARD_{name}={value}" for name, value in self.settings.items()),
            *program(self.data_dir, *words),
        ]

    async def serve(self, *options):
        await self.spawn(self.build_command("serve", "--no-worker", *options), ready="listening on")

    async def serve_alone(self):
        await self.serve("--host", self.host)

    async def submit(self, *options, command="true"):
        return (await self.call("submit", *MINIMAL, *options, "--", command)).strip()

    async def list_states(self):
        async with self.connect() as client:
            return {job.id: job.state for job in (await client.jobs()).jobs}

    async def fetch(self, path):
        async with own_user.async_client(follow_redirects=True) as client:
            return (await client.get(self.url + path)).text

    async def see_alert(self, code, *, is_raised=True):
        async def matches():
            return f'blixard_troubles{{code="{code}"}} {is_raised:.1f}' in await self.fetch("/metrics")

        await until_async(matches, code)

    async def pass_rounds(self):
        """Wait for several rounds of maintenance, in the last of which a job expires. Return that job."""
        job = await self.submit("--queue", "unserved", "--expires", "1s")
        await self.see(lambda detail: detail["state"] == "failed", "job", job)
        return job


@pytest.fixture
async def hosts(tmp_path):
    hosts = [Host(tmp_path, name) for name in ("a", "b", "c")]
    yield hosts
    await asyncio.gather(*(host.kill() for host in hosts))


@pytest.fixture
def host(hosts):
    return hosts[0]


async def test_a_year_ahead_deletes_nothing_and_starts_nothing(host):
    await host.call("run", *MINIMAL, "--", "true")
    await host.serve_alone()
    delayed = await host.submit("--delay", "30d")
    await host.submit("--expires", "1d")
    await host.call("schedule", "add", "daily", "--every", "1d", "--missed", "all", "--", "true")
    await host.pass_rounds()
    states = await host.list_states()
    events = await host.call("events", "--json")

    host.set_clock(YEAR)
    await host.see_alert("clock_jumped")
    states[await host.pass_rounds()] = "failed"
    assert "jumped ahead by 366 d" in await host.call("status")
    assert "jumped ahead by 366 d" in await host.fetch("/")
    host.set_clock(0)
    await host.see_alert("clock_jumped", is_raised=False)

    assert await host.list_states() == states
    assert (await host.ask("why", delayed))["reasons"][0]["code"] == "not_due"
    assert (await host.call("events", "--json")).startswith(events)
    assert host.log.count("has jumped ahead") == 1


@pytest.mark.release
async def test_a_retry_a_worker_and_the_audit_log_survive(hosts):
    host, lasting, expiring = hosts
    await host.serve_alone()
    for worker, queue, options in [(lasting, "retries", ()), (expiring, "default", ("--expires", "90d"))]:
        token = await host.ask("token", "create", queue, "--role", "worker", *options)
        words = ("worker", "--server", host.url, "--token", token["secret"], "--queue", queue)
        await worker.spawn(program(worker.data_dir, *words))
    await host.call("run", *MINIMAL, "--", "true")

    audit = await host.call("audit", "--json")
    assert "create_token" in audit

    host.set_clock(YEAR)
    await host.call("token", "create", "late", "--role", "worker")  # The newest audit entry expires the others.
    job = await host.submit("--queue", "retries", "--retries", "1", "--retry-delay", "3s", command="false")
    await host.see(lambda detail: detail["attempts"], "job", job)
    await host.submit()  # ends the worker's long poll
    await until_async(lambda: "token has expired" in expiring.log)
    host.set_clock(0)
    await host.see(lambda detail: detail["state"] == "failed", "job", job)
    await host.call("run", *MINIMAL, "--", "true")
    assert audit in await host.call("audit", "--json")


async def test_a_resumed_vm_refuses_only_changes_by_time(host):
    await host.serve_alone()
    await host.pass_rounds()
    host.set_clock(3 * DAY)
    await host.see_alert("clock_jumped")
    job = await host.submit()
    form = {"action": "cancel", "filter": "queue:default"}
    async with own_user.async_client(headers={"sec-fetch-site": "same-origin"}) as client:
        assert not (await client.post(f"{host.url}/ui/jobs/all", data=form)).is_error

    code, _, error = await run(host.build_command("prune", "--ended-until", "2d", "--yes"), timeout=PATIENCE)
    assert code != 0
    assert "jumped ahead by 3 d" in error
    assert (await host.list_states())[job] == "cancelled"


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.release)])
async def test_a_corrected_clock_restores_a_delay(hosts, count):
    def is_due_in_an_hour(detail):
        return 3000 < dt.datetime.fromisoformat(detail["run_at"]).timestamp() - time.time() < 3610

    first, *others = hosts[:count]
    await (form_cluster(hosts) if others else first.serve_alone())
    await first.pass_rounds()
    for host in hosts:
        host.set_clock(8 * 3600)
    await first.see_alert("pruning_delayed")
    await first.pass_rounds()
    job = await first.submit("--delay", "1h")

    first.set_clock(0)
    if others:
        await first.see_alert("clock_skew")
        await others[0].pass_rounds()
        assert not is_due_in_an_hour(await others[0].ask("job", job))
        others[0].set_clock(0)
    await first.see(is_due_in_an_hour, "job", job)


async def test_a_server_does_not_start_in_1970(host):
    host.set_clock(DAY - int(time.time()))
    code, _, error = await run(host.build_command("serve", "--no-worker", "--host", host.host), timeout=PATIENCE)
    assert code != 0
    assert "the system's clock says 1970" in error
    assert not host.data_dir.exists()
    host.settings["MAINTENANCE__TIME_GUARD"] = "false"
    await host.serve_alone()


@pytest.mark.parametrize(
    ("offset", "retention", "messages"),
    [
        (120, "7s", ["will delete 1 more job"]),
        pytest.param(YEAR, "7d", ["started 366 d after the store's last write"], marks=pytest.mark.release),
    ],
)
async def test_pruning_waits_until_it_is_requested(host, offset, retention, messages):
    await host.call("run", *MINIMAL, "--", "true")
    host.set_clock(offset)
    host.settings["STORAGE__COMPLETED_RETENTION"] = retention
    await host.serve_alone()
    await host.see_alert("pruning_delayed")
    await host.call("prune", await host.pass_rounds())
    assert list((await host.list_states()).values()) == ["completed"]
    for message in messages:
        assert host.log.count(message) == 1
    await host.call("prune")
    assert await host.list_states() == {}
    await host.see_alert("pruning_delayed", is_raised=False)


@pytest.mark.parametrize("offset", [YEAR, 7200])
@pytest.mark.release
async def test_a_leader_that_is_ahead_steps_down(hosts, offset):
    await form_cluster(hosts)
    number = (await hosts[0].see(lambda view: view["leader"], "cluster", "status"))["leader"]
    leader, other = hosts[number - 1], hosts[number % 3]
    delayed = await other.submit("--delay", "1h")
    finished = await other.pass_rounds()

    leader.set_clock(offset)
    await other.see(lambda view: view["leader"] != number and view["tolerates"], "cluster", "status")
    assert "steps down" in leader.log
    assert await other.list_states() == {delayed: "pending", finished: "failed"}
    assert (await other.ask("why", delayed))["reasons"][0]["code"] == "not_due"


@pytest.mark.release
async def test_a_cluster_that_resumes_keeps_its_leader_and_delays(hosts):
    await form_cluster(hosts)
    earlier = await hosts[0].submit("--expires", "1d")
    for host in hosts:
        host.set_clock(2 * DAY)
    for host in hosts:
        await host.see_alert("clock_jumped")
    delayed = await hosts[1].submit("--delay", "1h")

    await hosts[2].kill()
    await hosts[2].serve()
    await hosts[0].see(lambda detail: detail["state"] == "failed", "job", earlier)
    assert (await hosts[0].ask("why", delayed))["reasons"][0]["code"] == "not_due"
    await hosts[1].see_alert("pruning_delayed")
    assert not any("steps down" in host.log for host in hosts)


@pytest.mark.release
async def test_a_follower_that_is_behind_reports_the_true_skew(hosts):
    await form_cluster(hosts)
    number = (await hosts[0].see(lambda view: view["leader"], "cluster", "status"))["leader"]
    leader, follower = hosts[number - 1], hosts[number % 3]

    follower.set_clock(-300)
    await leader.see_alert("clock_skew")
    skews = re.findall(r"^blixard_clock_skew_seconds\S+ (\S+)", await leader.fetch("/metrics"), re.MULTILINE)
    assert min(map(float, skews)) == pytest.approx(-300, abs=5)
    await leader.see(lambda status: re.search(r"30\d s behind", str(status["troubles"])), "status", code=0)
    assert "The clocks differ" in await leader.fetch("/")
    follower.set_clock(0)
    await leader.see_alert("clock_skew", is_raised=False)
