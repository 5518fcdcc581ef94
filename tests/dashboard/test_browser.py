"""What people do with the dashboard in a real browser: look on, act, log in, and all of it without script."""

from __future__ import annotations

import pytest
from playwright.sync_api import Browser, expect

from blixard.domain.identifiers.ids import new_id
from tests.dashboard.site import HURT, Site, Worker
from tests.dashboard.watching import barriers, open_tab
from tests.integration.serve_rig import running
from tests.waiting import until

TABS = 12
"""Four of them have a stream each; the others ask every few seconds."""
MOST_FIRST_BYTES = 62_000


@pytest.fixture(scope="module")
def worker(site: Site) -> Worker:
    worker = Worker(site)
    worker.register()
    return worker


def test_a_list_changes_in_place_and_new_jobs_wait_to_be_shown(browser: Browser, site: Site, worker: Worker) -> None:
    (job,) = site.submit("first")
    with open_tab(browser, site.url) as page:
        page.goto("/ui/jobs")
        page.locator("#filter").fill("half a word")
        page.get_by_label("Select first").check()
        row = page.locator(f"#row-{job}")
        expect(row).to_contain_text("pending")

        (ref,) = worker.claim(1)

        expect(row).to_contain_text("running")
        site.submit("second")
        expect(page.get_by_text("Show 1 newer")).to_be_visible()
        expect(page.locator("tbody tr")).to_have_count(1)
        expect(page.locator("#filter")).to_have_value("half a word")
        expect(page.get_by_label("Select first")).to_be_checked()
        page.get_by_text("Show 1 newer").click()
        expect(page.locator("tbody tr")).to_have_count(2)

        worker.end(ref, kind="failed", exit_code=1, error={"type": "ValueError", "message": "no such thing"})

        expect(row).to_contain_text("no such thing")


def test_output_comes_while_a_job_runs(browser: Browser, site: Site, worker: Worker) -> None:
    for job in site.ask("GET", "/jobs?state=pending")["jobs"]:
        site.ask("POST", f"/jobs/{job['id']}/cancel")
    (job,) = site.submit("talks")
    (ref,) = worker.claim(1)
    with open_tab(browser, site.url) as page:
        page.goto(f"/ui/jobs/{job}")
        worker.write(ref, "hello\n")
        expect(page.locator(".log li")).to_contain_text("hello")
        page.get_by_role("button", name="Cancel").click()
        expect(page.get_by_role("status").first).to_contain_text("Cancellation requested.")
        worker.end(ref, kind="cancelled")
        expect(page.locator("h1")).to_contain_text("cancelled")


def test_a_job_that_runs_again_shows_its_new_output(browser: Browser, site: Site, worker: Worker) -> None:
    for job in site.ask("GET", "/jobs?state=pending")["jobs"]:
        site.ask("POST", f"/jobs/{job['id']}/cancel")
    (job,) = site.submit("again", retry={"retries": 2, "delay": 0})
    (ref,) = worker.claim(1)
    with open_tab(browser, site.url) as page:
        page.goto(f"/ui/jobs/{job}")
        for attempt, text in enumerate(("one\n", "two\n", "three\n"), 1):
            worker.write(ref, text)
            expect(page.locator(".log li > span")).to_have_text(text.strip())
            worker.end(ref, kind="failed", exit_code=1, error={"type": "ValueError", "message": text})
            if attempt < 3:
                (ref,) = worker.claim(1)
                expect(page.locator("#log-title")).to_contain_text(f"of attempt {attempt + 1}")


def test_a_sandbox_is_watched_while_its_programs_run(browser: Browser, site: Site) -> None:
    sandbox = site.ask("POST", "/sandboxes", {"id": new_id("box"), "name": "watched"})["id"]
    waits = ["sh", "-c", r"printf '\342\202'; until [ -e go ]; do sleep 0.1; done; printf '\254 gone\n'"]
    program = new_id("program")
    site.ask("POST", f"/sandboxes/{sandbox}/programs", {"id": program, "argv": waits})
    with open_tab(browser, site.url) as page:
        page.goto("/ui/sandboxes")
        page.get_by_role("link", name="watched").click()
        row = page.locator(f"#row-{program}")
        expect(row).to_contain_text("running")
        beside = page.context.new_page()
        beside.goto(f"{site.url}/ui/sandboxes/{sandbox}/programs/{program}")
        site.ask("POST", f"/sandboxes/{sandbox}/programs", {"id": new_id("program"), "argv": ["touch", "go"]})
        expect(beside.locator("pre.output")).to_have_text("€ gone\n")
        expect(row).to_contain_text("ended")
        site.ask("POST", f"/sandboxes/{sandbox}/pause")
        expect(page.locator("h1")).to_contain_text("paused")


def write(name: str, text: str) -> dict[str, object]:
    """Return the request for a program that writes a file."""
    return {"id": new_id("run"), "argv": ["sh", "-c", 'printf %s "$2" > "$1"', "sh", name, text], "wait": 30}


def test_a_cell_shows_its_values_images_and_errors(browser: Browser, site: Site) -> None:
    sandbox = site.ask("POST", "/sandboxes", {"id": new_id("box")})["id"]
    picture = (
        "type('Picture', (), {'_repr_png_': lambda self: b'x' * 1_000_000, '__repr__': lambda self: 'a picture'})()"
    )
    with open_tab(browser, site.url) as page:
        for code, said in ((f"print('drawn')\n{picture}", "drawn\na picture\n"), ("1 / 0", "division by zero")):
            cell = {"id": new_id("cell"), "code": code, "wait": 30}
            site.ask("POST", f"/sandboxes/{sandbox}/cells", cell)
            page.goto(f"/ui/sandboxes/{sandbox}/programs/{cell['id']}")
            expect(page.locator("h1")).to_contain_text(code.partition("\n")[0])
            expect(page.locator("pre.output")).to_contain_text(said)
            expect(page.get_by_role("img", name="Image 1")).to_have_count(int("picture" in said))
        cell = {"id": new_id("cell"), "code": f"import time\nwhile not open('go').read(): time.sleep(0.01)\n{picture}"}
        site.ask("POST", f"/sandboxes/{sandbox}/programs", write("go", ""))
        site.ask("POST", f"/sandboxes/{sandbox}/cells", cell)
        page.goto(f"/ui/sandboxes/{sandbox}/programs/{cell['id']}")
        expect(page.get_by_role("img", name="Image 1")).to_have_count(0)
        site.ask("POST", f"/sandboxes/{sandbox}/programs", write("go", "now"))
        expect(page.get_by_role("img", name="Image 1")).to_be_visible()


ATTACK = """<b>a table</b><script>document.body.append("it" + " ran"); top.hurt = 1; fetch("/ui/stolen")</script>
<img src=x onerror="top.hurt = 1; document.body.append('it' + ' ran')">
<form action=/ui/logout method=post><button>press</button></form>
<svg xmlns="http://www.w3.org/2000/svg" onload="top.hurt = 1"></svg>
<link rel=stylesheet href="/ui/stolen"><meta http-equiv=refresh content="0;url=/ui/stolen">"""
SVG = """<svg xmlns="http://www.w3.org/2000/svg" width="40" height="40" onload="top.hurt = 1">
<script>top.hurt = 1; document.documentElement.append("it" + " ran")</script>
<image href="/ui/stolen" width="9" height="9"/><rect width="40" height="40"/></svg>"""
REFUSED = "Blocked script|Content Security Policy|sandboxed|Blocked form"


def test_nothing_that_a_cell_shows_runs_in_the_dashboard(browser: Browser, site: Site) -> None:
    """Its HTML and SVG are shown, and cannot reach the page around them, the server with the user's login, or another
    host.
    """
    sandbox = site.ask("POST", "/sandboxes", {"id": new_id("box"), "name": "notes"})["id"]
    code = f"""class Shown:
    def __init__(self, method, text): setattr(type(self), method, lambda self: self.text); self.text = text
    def __repr__(self): return {HURT!r}
class Table(Shown): pass
display(Table("_repr_html_", {ATTACK!r}))
class Drawing(Shown): pass
Drawing("_repr_svg_", {SVG!r})"""
    cell = {"id": new_id("cell"), "code": code, "wait": 30}
    site.ask("POST", f"/sandboxes/{sandbox}/cells", cell)
    loaded: list[str] = []
    with open_tab(browser, site.url, allowed=REFUSED) as page:
        page.on("requestfinished", lambda request: loaded.append(request.url))
        page.goto(f"/ui/sandboxes/{sandbox}")
        expect(page.locator(f"#row-{cell['id']} .code")).to_contain_text("class Table(Shown): pass")
        frame = page.frame_locator("iframe")
        expect(frame.get_by_text("a table")).to_be_visible()
        expect(frame.get_by_text("it ran")).to_have_count(0)
        drawing = page.locator(".cell img")
        assert drawing.evaluate("image => image.decode().then(() => image.naturalWidth)") == 40
        assert page.evaluate("window.hurt") is None
        assert barriers(page) == {}
        addresses = [page.locator("iframe").get_attribute("src"), drawing.get_attribute("src")]
    for address in addresses:
        with open_tab(browser, site.url, allowed=REFUSED) as page:
            page.on("requestfinished", lambda request: loaded.append(request.url))
            answer = page.request.get(f"{site.url}/ui/sandboxes/{address}")
            assert answer.headers["content-security-policy"].startswith("sandbox; default-src 'none'")
            page.goto(f"/ui/sandboxes/{address}")  # also by itself, outside of the frame
            expect(page.get_by_text("it ran")).to_have_count(0)
    assert loaded
    assert not [address for address in loaded if "stolen" in address]


def test_files_of_a_sandbox_are_looked_through_and_downloaded(browser: Browser, site: Site) -> None:
    files = {"report.csv": "YSxiCg==", "data/<b>1.txt": "aGVsbG8="}
    sandbox = site.ask("POST", "/sandboxes", {"id": new_id("box"), "name": "files", "files": files})["id"]
    with open_tab(browser, site.url, script=False) as page:
        page.goto(f"/ui/sandboxes/{sandbox}")
        page.get_by_role("link", name="Files").click()
        page.get_by_role("link", name="data/").click()
        with page.expect_download() as download:
            page.get_by_role("link", name="<b>1.txt").click()
        assert download.value.path().read_text() == "hello"
        page.get_by_role("link", name="working directory").click()
        expect(page.get_by_role("link", name="report.csv")).to_be_visible()


@pytest.mark.release
def test_more_tabs_than_a_browser_has_connections_all_hear_of_changes(browser: Browser, site: Site) -> None:
    with open_tab(browser, site.url) as page:
        tabs = [page, *(page.context.new_page() for _ in range(TABS - 1))]
        for tab in tabs:
            tab.goto(f"{site.url}/ui/queues")
        site.submit("news", queue="fresh")
        for tab in tabs:
            expect(tab.locator("#row-fresh")).to_be_visible()


def test_everything_works_without_script(browser: Browser, site: Site) -> None:
    (job,) = site.submit("plain")
    with open_tab(browser, site.url, script=False) as page:
        page.goto("/ui/jobs")
        page.locator("#filter").fill("name:plain")
        page.get_by_role("button", name="Filter").click()
        page.get_by_role("link", name="plain").click()
        page.get_by_role("button", name="Cancel").click()
        assert site.state(job) == "cancelled"
        page.get_by_role("button", name="Retry").click()
        assert site.state(job) == "pending"
        page.get_by_role("link", name="open").click()
        expect(page.locator("h1")).to_have_text("Output")


def test_everything_can_be_done_by_keyboard(browser: Browser, site: Site) -> None:
    jobs = site.submit("typed", 3, queue="keys")
    with open_tab(browser, site.url) as page:
        page.goto("/ui/jobs")
        page.keyboard.press("?")
        expect(page.get_by_text("next and previous row")).to_be_visible()
        assert barriers(page) == {}
        page.keyboard.press("Escape")
        page.keyboard.press("/")
        page.keyboard.type("queue:keys")
        page.keyboard.press("Enter")
        expect(page.locator("tbody tr")).to_have_count(3)
        page.wait_for_load_state()  # keys are heard when all scripts have run
        for key in "jjk":
            page.keyboard.press(key)
        page.keyboard.press("Enter")
        expect(page).to_have_url(f"{site.url}/ui/jobs/{jobs[-1]}")
        page.wait_for_load_state()
        cancel = page.get_by_role("button", name="Cancel")
        for _ in range(30):
            if cancel.evaluate("button => button === document.activeElement"):
                break
            page.keyboard.press("Tab")
        page.keyboard.press("Enter")
        expect(page.locator("h1")).to_contain_text("cancelled")
        assert [site.state(job) for job in jobs] == ["pending", "pending", "cancelled"]


def test_a_page_that_changes_leaves_a_reader_where_they_are(browser: Browser, site: Site, worker: Worker) -> None:
    for queue in ("left", "middle", "right"):
        site.submit("kept", queue=queue)
    with open_tab(browser, site.url) as page:
        page.goto("/ui/queues")
        row = page.locator("#row-middle")
        row.get_by_role("button", name="Pause").focus()
        page.keyboard.press("Enter")
        expect(row.get_by_role("button", name="Resume")).to_be_visible()
        site.submit("kept", 6, queue="middle")
        expect(row.locator(".number").first).to_have_text("7")
        expect(row).to_be_focused()
        page.keyboard.press("Tab")
        expect(row.locator("a.name")).to_be_focused()


def test_what_a_reader_has_closed_stays_closed(browser: Browser, site: Site, worker: Worker) -> None:
    for job in site.ask("GET", "/jobs?state=pending")["jobs"]:
        site.ask("POST", f"/jobs/{job['id']}/cancel")
    (job,) = site.submit("tried", retry={"retries": 1, "delay": 300})
    (ref,) = worker.claim(1)
    error = {"type": "ValueError", "message": "three", "traceback": "line 1"}
    worker.end(ref, kind="failed", exit_code=1, error=error)
    with open_tab(browser, site.url) as page:
        page.goto(f"/ui/jobs/{job}")
        page.get_by_text("Traceback").click()
        site.ask("POST", f"/jobs/{job}/cancel")
        expect(page.locator("h1")).to_contain_text("cancelled")
        expect(page.get_by_text("Traceback")).to_be_visible()
        expect(page.get_by_text("line 1")).to_be_hidden()


def test_the_menu_stays_below_the_logo_in_a_short_window(browser, site):
    with open_tab(browser, site.url) as page:
        page.set_viewport_size({"width": 1000, "height": 480})
        page.goto("/ui/sandboxes", wait_until="load")
        logo = page.locator(".brand").bounding_box()
        assert page.locator("#menu").bounding_box()["y"] >= logo["y"] + logo["height"]


def test_the_first_page_is_small(browser: Browser, site: Site) -> None:
    """All that it loads, as it travels; the stream of changes begins after it."""
    site.submit("shown")
    until(lambda: site.ask("GET", "/history?range=1h")["total"].get("submitted"), "the page has figures to show")
    with open_tab(browser, site.url) as page:
        sizes: dict[str, int] = {}
        session = page.context.new_cdp_session(page)
        session.send("Network.enable")
        session.send("Network.setCacheDisabled", {"cacheDisabled": True})
        session.on(
            "Network.loadingFinished", lambda event: sizes.update({event["requestId"]: event["encodedDataLength"]})
        )
        page.set_viewport_size({"width": 1280, "height": 700})  # the plots bring a scrollbar with them
        page.goto("/ui/", wait_until="load")
        expect(page.locator(".uplot").first).to_be_visible()
        heights = page.locator(".uplot").evaluate_all("plots => plots.map((plot) => plot.offsetTop)")
        assert heights[0] == heights[1], "the plots have no room beside each other"
        assert len(sizes) >= 9
        assert sum(sizes.values()) < MOST_FIRST_BYTES, sizes


@pytest.mark.parametrize("is_connected", [True, False], ids=["connected", "connecting"])
def test_a_page_asks_for_a_login_as_soon_as_its_token_is_revoked(
    browser: Browser, tmp_path_factory: pytest.TempPathFactory, is_connected: bool
) -> None:
    with running(tmp_path_factory.mktemp("closed")) as server:
        site = Site(server.url)
        secret = site.ask("POST", "/tokens", {"name": "admin", "scopes": ["admin"]})["secret"]
        site.token = secret
        shown = site.ask("POST", "/tokens", {"name": "guest", "scopes": ["read"]})
        with open_tab(browser, site.url, allowed="401", is_signed_in=False) as page:
            page.goto("/ui/jobs?filter=state:failed")
            page.get_by_label("Token").fill(shown["secret"])
            page.get_by_role("button", name="Log in").click()
            page.wait_for_url("**/ui/~*/jobs?filter=state:failed")
            expect(page.locator("#filter")).to_have_value("state:failed")

            def revoke() -> None:
                site.ask("DELETE", f"/tokens/{shown['token']['id']}")

            if is_connected:
                revoke()
            else:
                page.route("**live**", lambda route: (revoke(), route.continue_()), times=1)
                page.reload()

            expect(page.get_by_label("Token")).to_be_visible()
