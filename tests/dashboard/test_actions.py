"""Every button and form of the dashboard in a real browser: by keyboard on a wide page, and by touch on a narrow, dark
one.
"""

from __future__ import annotations

import hashlib
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Locator, Page, Request, expect

from blixard.domain.identifiers.ids import new_id
from blixard.server.dashboard.routing import PAGES
from tests.cluster.addresses import pick_host
from tests.dashboard.site import Site, Worker
from tests.dashboard.watching import barriers, open_tab
from tests.integration.serve_rig import running
from tests.support.path_keys import KEY
from tests.waiting import until

PUSHED_ELSEWHERE = ("cluster/tokens", "people/somebody", "sandboxes/some/rollback")
"""One needs a cluster, one an identity provider, and one a lost worker."""
GONE = "gone"
MOST_TABS = 150
WANT = """element => {
    window.wanted = element;
    return document.activeElement === document.body && element.closest("main") !== null;
}"""
"""Keeps the element for ``HAS_FOCUS``, since to find it again takes longer than to press a key. Says whether it lies
behind the menu.
"""
HAS_FOCUS = "window.wanted?.isConnected ? window.wanted === document.activeElement : null"


class Receiver(BaseHTTPRequestHandler):
    """Takes messages, but below ``GONE`` says that nobody lives there any more."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(HTTPStatus.GONE if self.path.endswith(GONE) else HTTPStatus.NO_CONTENT)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Say nothing."""


@pytest.fixture
def receiver() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        thread.join()


@dataclass
class Person:
    """Somebody before a page, with a keyboard or with a finger."""

    page: Page
    has_keyboard: bool

    def go_to(self, target: Locator) -> None:
        """Press Tab until it is there; from the top of a page, skip the menu."""
        self.page.wait_for_load_state()  # a script puts the focus where the last button was
        if target.evaluate(WANT):
            self.page.keyboard.press("Tab")
            self.page.keyboard.press("Enter")
        for _ in range(MOST_TABS):
            has_focus = self.page.evaluate(HAS_FOCUS)
            if has_focus:
                return
            if has_focus is None:  # another page has come, or another element in its place
                target.evaluate(WANT)
            else:
                self.page.keyboard.press("Tab")
        raise AssertionError(f"no Tab leads to {target}")

    def use(self, target: Locator, key: str = "Enter") -> None:
        """Push, open or tick something."""
        if self.has_keyboard:
            self.go_to(target)
            self.page.keyboard.press(key)
        else:
            target.tap()

    def choose(self, target: Locator) -> None:
        """Choose one of several buttons of which only one can be chosen. Tab leads to the first, and the arrows to the
        others.
        """
        if not self.has_keyboard:
            self.use(target)
            return
        name = target.get_attribute("name")
        self.use(self.page.locator(f"input[name={name}]").first, "Space")
        while not target.is_checked():
            self.page.keyboard.press("ArrowDown")

    def write(self, target: Locator, text: str) -> None:
        """Replace what a field has."""
        if self.has_keyboard:
            self.go_to(target)
            self.page.keyboard.press("Control+a")
            self.page.keyboard.type(text)
        else:
            target.fill(text)

    def push(self, name: str, said: str = "", within: Locator | None = None) -> None:
        """Push the first button of this name, and wait until the page says what was done."""
        self.use((within or self.page).get_by_role("button", name=name, exact=True).first)
        if said:
            expect(self.page.get_by_role("status").first).to_contain_text(said)


def change_jobs(person: Person, site: Site, worker: Worker) -> None:
    page = person.page
    (job,) = site.submit("first", jobs=[{"arguments": [[1], {}], "priority": 2}])
    page.goto(f"/ui/jobs/{job}")
    person.push("Cancel", "Job cancelled.")
    person.push("Retry", "The job will run again.")
    (later,) = site.submit("later", queue="later", jobs=[{"delay": 3600}])
    page.goto(f"/ui/jobs/{later}")
    person.push("Run now", "The job is due now.")
    site.ask("POST", f"/jobs/{later}/cancel")
    page.goto(f"/ui/jobs/{job}")
    person.push("Run a copy", "New job submitted.")
    person.use(page.get_by_role("link", name="Edit and rerun"))
    person.write(page.get_by_label("as JSON"), '["5"]')
    person.push("Run", "New job submitted.")
    changed = page.url.rpartition("/")[2]
    assert site.ask("GET", f"/jobs/{changed}")["arguments"] == ["5"]

    page.goto("/ui/jobs?filter=first")
    person.use(page.get_by_label("Select first").first, "Space")
    person.push("Cancel selected…")
    expect(page.locator("main")).to_contain_text("1 job will be cancelled")
    person.push("Cancel", "1 job cancelled.")
    person.push("Cancel…")
    expect(page.locator("main")).to_contain_text("2 jobs will be cancelled")
    person.push("Cancel", "2 jobs cancelled.")

    batch = site.ask("POST", "/batches", {"name": "many", "identity": "0" * 64, "total": 2})["id"]
    site.submit("part", 2, batch=batch, first_index=0)
    page.goto(f"/ui/batches/{batch}")
    person.push("Cancel", "2 jobs cancelled.")

    (waits,) = site.submit("waits")
    (ref,) = worker.claim(1)
    wait = {"ref": ref, "number": 1, "kind": "wait", "payload": {"position": 0, "name": "go", "seconds": None}}
    site.ask("POST", f"/workers/{worker.session}/calls", wait)
    worker.end(ref, kind="suspended", exit_code=0)
    page.goto(f"/ui/jobs/{waits}")
    person.write(page.get_by_label("Value as JSON"), "[1]")
    person.push("Send", "The signal 'go' was sent.")


def handle_an_incident(person: Person, site: Site) -> None:
    page = person.page
    first, _ = site.submit("flood", 2)
    page.goto("/ui/queues")
    person.use(page.locator("summary", has_text="Pause a function"))
    person.write(page.get_by_label("Job name"), "flood")
    person.push("Pause function", "Function 'flood' paused.")
    page.goto("/ui/")
    expect(page.locator("main")).to_contain_text("has been paused")
    expect(page.get_by_role("link", name="See paused functions").first).to_be_visible()
    page.goto("/ui/queues")
    person.push("Resume function", "Function 'flood' resumed.")

    page.goto("/ui/jobs?filter=name:flood")
    person.push("Move…")
    expect(page.get_by_label("New queue")).to_be_visible()
    person.write(page.get_by_label("New queue"), "side")
    person.push("Preview")
    expect(page.locator("main")).to_contain_text("2 jobs will be moved to the queue side")
    person.push("Move", "2 jobs moved.")
    assert site.ask("GET", f"/jobs/{first}")["queue"] == "side"

    site.ask("POST", "/jobs/bulk", {"action": "cancel", "where": {"name": "flood"}})
    page.goto("/ui/jobs?filter=name:flood state:cancelled")
    person.push("Retry…")
    expect(page.locator("main")).to_contain_text("2 jobs will be retried")
    person.write(page.get_by_label("Spread over"), "7d")
    person.push("Retry", "2 jobs retried.")
    retried = site.ask("GET", f"/jobs/{first}")
    assert retried["run_at"] > retried["updated_at"]

    site.ask("POST", f"/jobs/{first}/cancel")
    page.goto("/ui/jobs?filter=name:flood")
    person.push("Delete…")
    expect(page.locator("main")).to_contain_text("1 job will be deleted")
    person.use(page.get_by_role("link", name="Include their children"))
    expect(page.locator("main")).to_contain_text("The count includes their children.")
    expect(page.locator("main")).to_contain_text("1 will be kept")
    person.push("Delete", "1 job deleted.")


def change_problems(person: Person, site: Site, worker: Worker) -> None:
    site.submit("breaks")
    (ref,) = worker.claim(1)
    worker.end(ref, kind="failed", exit_code=1, error={"type": "KeyError", "message": "'a'"})
    until(lambda: site.ask("GET", "/problems")["problems"], "the maintenance groups the failure")
    person.page.goto("/ui/problems")
    person.push("Ignore for 7 days", "The problem is ignored for 7 days.")
    person.page.goto("/ui/problems?ignored=1")
    person.push("Stop ignoring", "The problem is no longer ignored.")


def change_queues(person: Person, site: Site) -> None:
    page = person.page
    (held,) = site.submit("held")
    page.goto("/ui/queues")
    person.push("Pause", "paused.")
    page.goto("/ui/jobs?filter=name:held")
    person.push("Resume queue", "resumed.", within=page.locator(f"#row-{held}"))
    expect(page.locator(f"#row-{held}")).not_to_contain_text("paused")
    page.goto("/ui/queues")
    person.push("Pause", "paused.")
    person.push("Resume", "resumed.")
    person.use(page.locator("summary", has_text="Set a limit"))
    person.write(page.get_by_label("Concurrency").first, "2")
    person.push("Set", "Limit set on queue")
    person.use(page.locator("summary", has_text="Set a limit"))
    person.write(page.get_by_label("Limit", exact=True), "api")
    person.write(page.get_by_label("Rate").last, "5/s")
    person.use(page.get_by_role("button", name="Set").last)
    expect(page.get_by_role("status").first).to_contain_text("now applies")
    person.use(page.get_by_role("link", name="api", exact=True))
    expect(page.get_by_text("No running jobs use this limit.")).to_be_visible()
    person.write(page.get_by_label("Concurrency"), "3")
    person.push("Set", "now applies")
    expect(page.get_by_text("3 at a time, 5/s")).to_be_visible()
    person.push("Remove…")
    person.push("Remove it", "Limit removed")


def change_schedules(person: Person, site: Site) -> None:
    schedule = {"spec": {"name": "tick", "payload": {"kind": "command", "argv": ["true"]}}, "timing": {"every": 3600}}
    site.ask("PUT", "/schedules/hourly", {"schedule": schedule})
    person.page.goto("/ui/schedules")
    person.push("Pause", "paused.")
    person.push("Resume", "resumed.")
    person.push("Run now", "The schedule submitted this job")
    page = person.page
    person.use(page.get_by_role("link", name="hourly"))
    person.use(page.locator("summary", has_text="Change the schedule"))
    person.write(page.get_by_label("Cron"), "0 3 * * *")
    person.write(page.get_by_label("Command"), "false 'two words'")
    person.push("Save", "Schedule updated")
    expect(page.get_by_text("At 03:00 every day (UTC)")).to_be_visible()
    expect(page.locator(".call")).to_have_text("false 'two words'")
    person.push("Remove…")
    person.push("Remove it", "Schedule removed")
    person.use(page.locator("summary", has_text="New schedule"))
    person.write(page.get_by_label("Name"), "often")
    person.write(page.get_by_label("Command"), "true")
    person.write(page.get_by_label("Every"), "5")
    person.push("Save", "Schedule created")
    expect(page.get_by_text("Every 5 min")).to_be_visible()


def change_triggers(person: Person) -> None:
    page = person.page
    page.goto("/ui/triggers")
    person.use(page.locator("summary", has_text="New trigger"))
    person.write(page.get_by_label("Name"), "deploy")
    person.write(page.get_by_label("Command"), "true")
    person.push("Save")
    expect(page.locator("main")).to_contain_text("It is shown only once.")
    person.use(page.get_by_role("link", name="Done"))
    person.push("Pause", "paused.")
    person.push("Resume", "resumed.")
    person.use(page.locator("summary", has_text="Replace the secret"))
    person.write(page.get_by_label("Secret from the sender"), "the sender's own")
    person.push("Replace", "Secret saved")
    person.push("Remove…")
    person.push("Remove it", "Trigger removed")


def change_members(person: Person) -> None:
    page = person.page
    page.goto("/ui/members")
    person.write(page.get_by_label("Group name"), "data-eng")
    person.choose(page.get_by_label("see jobs and output"))
    person.push("Add", "data-eng now has the role viewer")
    person.push("Remove", "data-eng no longer has a direct role")


def change_workers(person: Person) -> None:
    person.page.goto("/ui/workers")
    person.push("Cordon", "will not accept new jobs")
    person.push("Uncordon", "is accepting jobs again")
    person.push("Drain…")
    person.push("Drain it", "will finish its running jobs")


def change_sandboxes(person: Person, site: Site) -> None:
    site.ask("POST", "/sandboxes", {"id": new_id("box"), "name": "report"})
    person.page.goto("/ui/sandboxes")
    pause, end = (person.page.get_by_role("button", name=name).bounding_box() for name in ("Pause…", "Delete…"))
    assert pause["x"] + pause["width"] < end["x"] or pause["y"] + pause["height"] < end["y"], "they touch"
    person.push("Pause…")
    expect(person.page.get_by_text("will be killed. Its files are kept.")).to_be_visible()
    person.push("Pause it", "report is paused")
    person.use(person.page.get_by_role("link", name="report"))
    person.use(person.page.get_by_role("link", name="Files"))
    person.push("Resume and show files", "report was resumed")
    person.page.goto("/ui/sandboxes")
    person.push("Delete…")
    person.push("Keep it")
    person.push("Delete…")
    person.push("Delete it", "report and its files were deleted")


def change_settings(person: Person, site: Site, receiver: str) -> None:
    page = person.page
    page.goto("/ui/settings")
    secrets = page.locator("section", has_text="Job secrets")
    person.use(page.locator("summary", has_text="Add a secret"))
    person.write(secrets.get_by_label("Name", exact=True), "API_KEY")
    person.write(page.get_by_label("Value"), "hunter22")
    person.push("Save", "saved.")
    person.push("Remove…", within=secrets)
    person.push("Remove it", "Secret removed")

    person.use(page.locator("summary", has_text="Add a webhook"))
    hook = page.locator("section", has_text="Webhooks")
    person.write(hook.get_by_label("Name", exact=True), "hook")
    person.write(hook.get_by_label("URL"), receiver)
    person.push("Add")
    expect(page.locator("main")).to_contain_text("It is shown only once.")
    person.use(page.get_by_role("link", name="Done"))
    person.push("Test", "The receiver responded with status 204.")
    person.push("Remove…")
    person.push("Remove it", "Webhook removed.")

    site.ask("POST", "/webhooks", {"name": "moved", "url": receiver + GONE})
    (job,) = site.submit("last")
    site.ask("POST", f"/jobs/{job}/cancel")
    until(lambda: site.ask("GET", "/webhooks")[0]["state"] == "dead", "the webhook is disabled")
    page.reload()
    expect(page.locator("#webhook-moved")).to_contain_text("410")
    person.push("Resume", "has been resumed")


def sign_in_programs(person: Person, site: Site, home: str) -> None:
    """Answer two programs that ask for a token as `blixard login` does."""
    for button, said in (("Deny", "was denied"), ("Confirm", "is signed in as admin")):
        digest = hashlib.sha256(button.encode()).hexdigest()
        code = site.ask("POST", "/sign-in", {"digest": digest, "client": "laptop"})["code"]
        person.page.goto(f"{home}confirm")
        person.write(person.page.get_by_label("Code that"), code)
        person.push("Continue")
        person.push(button, said)


def use_tokens(person: Person, site: Site) -> None:
    page = person.page
    page.goto("/ui/settings")
    person.use(page.locator("summary", has_text="Create a token"))
    person.write(page.get_by_label("Name", exact=True).first, "admin")
    person.choose(page.get_by_label("admin"))
    person.push("Create")
    secret = page.locator("pre.secret").inner_text()
    person.use(page.get_by_role("link", name="Done"))
    if not person.has_keyboard:
        person.push("Menu")
    person.push("Log out")
    person.write(page.get_by_label("Token", exact=True), secret)
    person.push("Log in")
    expect(page.get_by_label("Token", exact=True)).to_be_hidden()
    home = page.url
    sign_in_programs(person, site, home)
    page.goto(f"{home}settings")
    person.push("Revoke…")
    person.push("Revoke it")
    expect(page.get_by_label("Token", exact=True)).to_be_visible()


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("width", "scheme", "has_keyboard"),
    [(1280, "light", True), pytest.param(390, "dark", False, marks=pytest.mark.release)],
    ids=["keyboard", "touch"],
)
def test_every_button_does_what_it_says(
    browser: Browser, receiver: str, tmp_path: Path, width: int, scheme: Literal["light", "dark"], has_keyboard: bool
) -> None:
    settings = {"leases": {"duration": 300}, "webhooks": {"allow_private": True}}
    pushed: set[str] = set()

    def note(request: Request) -> None:
        if request.method == "POST":
            pushed.add(KEY.sub("", urlsplit(request.url).path).removeprefix("/ui/"))

    with running(tmp_path, others=settings) as server:
        site = Site(server.url)
        worker = Worker(site, name="hands")
        worker.register()
        with open_tab(browser, server.url, width=width, scheme=scheme, allowed="401") as page:
            page.on("request", note)
            person = Person(page, has_keyboard)
            change_jobs(person, site, worker)
            change_problems(person, site, worker)
            change_queues(person, site)
            change_schedules(person, site)
            change_triggers(person)
            change_workers(person)
            change_sandboxes(person, site)
            change_members(person)
            change_settings(person, site, receiver)
            handle_an_incident(person, site)
            use_tokens(person, site)
    actions = {page.pattern for page in PAGES if page.method == "POST"}
    missing = {
        each.pattern for each in actions if not any(each.fullmatch(place) for place in {*pushed, *PUSHED_ELSEWHERE})
    }
    assert not missing


@pytest.mark.cluster
@pytest.mark.release
def test_a_machine_is_let_into_a_cluster(browser: Browser, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "blixard", "--data-dir", str(tmp_path / "node"), "cluster", "init"]
    subprocess.run([*command, "--address", pick_host()], check=True, capture_output=True)
    with running(tmp_path / "node") as server, open_tab(browser, server.url) as page:
        page.goto("/ui/cluster")
        expect(page.locator("#node-1")).to_contain_text("leader")
        Person(page, has_keyboard=True).push("Add a node")
        token = page.locator("pre.secret").inner_text()
        expect(page.locator("main")).to_contain_text(f"blixard cluster join {token}")
        assert barriers(page) == {}
