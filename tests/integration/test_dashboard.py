"""What cannot be tried by hand in the dashboard: the expiry of sessions, and an export of 100,000 jobs."""

import contextlib
import csv
import io

import httpx
import msgspec
import psutil
import pytest

from blixard.server.dashboard.logins import IDLE_SECONDS, MAX_SECONDS
from tests.dashboard.site import Site
from tests.integration.serve_rig import running
from tests.ports import hold_ports
from tests.support import own_user, path_keys
from tests.waiting import PATIENCE

MINUTE = 60
JOBS = 100_001


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server with ``set_ahead(seconds)``, which moves its clock."""

    def set_ahead(seconds):
        (tmp_path / "next").write_text(str(int(seconds)))
        (tmp_path / "next").replace(tmp_path / "ahead")

    set_ahead(0)
    monkeypatch.setenv("TEST_SECONDS_AHEAD", str(tmp_path / "ahead"))
    with running(tmp_path / "data", program="tests.integration.ahead_server") as started:
        started.set_ahead = set_ahead
        yield started


@contextlib.contextmanager
def logged_in(url, token):
    with httpx.Client(base_url=f"{url}/ui/", headers={"Origin": url}, timeout=PATIENCE, trust_env=False) as browser:
        browser.event_hooks = path_keys.HOOKS
        assert browser.post("login", data={"token": token}).status_code == 303
        yield browser


def test_a_session_expires_when_it_is_idle_and_after_a_week(server):
    token = own_user.create_token(server.url, "read")
    with logged_in(server.url, token) as idle, logged_in(server.url, token) as busy:
        for seconds in range(0, int(MAX_SECONDS), int(IDLE_SECONDS) - MINUTE):
            server.set_ahead(seconds)
            assert busy.get("jobs").status_code == 200
            if seconds > IDLE_SECONDS:
                assert idle.get("jobs").status_code == 401
        with busy.stream("GET", "live?view=jobs") as stream:
            server.set_ahead(MAX_SECONDS + MINUTE)
            with contextlib.suppress(httpx.RemoteProtocolError, httpx.ReadError):  # The server resets the connection.
                stream.read()
        page = busy.get("jobs?filter=mail")
        assert (page.status_code, 'name="wanted" value="jobs?filter=mail"' in page.text) == (401, True)
    with logged_in(server.url, token) as again:
        assert again.get("jobs").status_code == 200


def test_a_restart_ends_no_session_and_revives_none(tmp_path):
    with hold_ports() as port, contextlib.ExitStack() as browsers:
        with running(tmp_path, {"port": port}) as first:
            token = own_user.create_token(first.url, "read")
            stays, leaves = (browsers.enter_context(logged_in(first.url, token)) for _ in range(2))
            copy = httpx.Cookies(leaves.cookies)
            leaves.post("logout")
            leaves.cookies = copy
        with running(tmp_path, {"port": port}):
            assert [each.get("jobs").status_code for each in (stays, leaves)] == [200, 401]


@pytest.mark.timeout(240)
def test_an_export_of_100_000_jobs_is_whole_and_streamed(tmp_path):
    with running(tmp_path) as started, own_user.client(base_url=f"{started.url}/ui/jobs/all/") as browser:
        for first in range(0, JOBS, 1_000):
            numbers = range(first, min(first + 1_000, JOBS))
            Site(started.url).submit("row", jobs=[{"arguments": [str(number)]} for number in numbers])
        process = psutil.Process(started.process.pid)
        before, most = process.memory_info().rss, 0
        numbers = []
        with browser.stream("GET", "export?as=json") as response:
            for line in response.iter_lines():
                if line.startswith("{"):
                    numbers.append(int(msgspec.json.decode(line.removesuffix(","))["arguments"][0]))
                    most = max(most, process.memory_info().rss) if len(numbers) % 5_000 == 1 else most
        assert numbers == list(reversed(range(JOBS)))
        assert most - before < response.num_bytes_downloaded
        rows = csv.DictReader(io.StringIO(browser.get("export?as=csv").content.decode("utf-8-sig"), newline=""))
        assert [row["arguments"] for row in rows] == [f'["true","{number}"]' for number in numbers]
