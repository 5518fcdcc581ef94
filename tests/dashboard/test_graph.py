"""The graph and timeline on the page of a workflow."""

import pytest

from blixard.domain.rules.limits import MAX_DRAWN_NODES, MAX_TREE_NODES
from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from tests.dashboard.site import HURT, Worker
from tests.dashboard.watching import barriers, open_tab
from tests.dashboard.workflow_runs import Run
from tests.support import own_user

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def worker(site):
    worker = Worker(site)
    worker.register(labels=WORKER_FEATURE_LABELS, slots=20)
    return worker


@pytest.fixture(scope="module")
def failed(site, worker):
    run = Run(site, worker)
    first = run.submit("extract")
    second = run.submit("transform", None, results={first: [0]}, name=HURT)
    run.submit("load", None, results={second: [0]})
    run.suspend()
    run.run_children(2, {second: {"type": HURT, "message": HURT}})
    run.finish(kind="failed", error={"type": "ChildFailed", "message": "transform failed"})
    return run.id


def test_the_graph_works_without_script_and_shows_texts_as_text(browser, site, failed):
    with open_tab(browser, site.url, script=False, start=f"/ui/jobs/{failed}") as page:
        nodes = page.locator(".graph a")
        assert [node.get_attribute("class") for node in nodes.all()] == ["is-completed", "is-failed", "is-cancelled"]
        assert nodes.nth(1).text_content().startswith(HURT[:20])
        assert page.get_by_label("Timeline of the jobs").locator(".note").inner_text().endswith(HURT)
        assert page.locator("main script, main img").count() == 0
        nodes.last.click()
        assert page.locator(".head .call").inner_text().startswith("load(result of ")
        assert page.locator(".graph [aria-current]").text_content().startswith("load(")
        page.get_by_role("link", name=failed).click()
        page.get_by_role("link", name="list all").click()
        assert page.locator("tbody tr").count() == 3


def test_the_graph_is_accessible_on_a_narrow_screen(browser, site, failed):
    for scheme in ("light", "dark"):
        with open_tab(browser, site.url, width=390, scheme=scheme, start=f"/ui/jobs/{failed}") as page:
            assert barriers(page) == {}
            assert not page.evaluate("document.documentElement.scrollWidth > innerWidth")


def test_the_page_of_the_largest_workflow_is_small(site, worker):
    run = Run(site, worker)
    layer = []
    for level in range(11):
        names = [f"step_{level}_{index}_with_a_rather_long_name" for index in range(20)]
        layer = [run.submit(name, "x" * 100, after=layer) for name in names]
    run.map("part", 10_000 - 220)
    run.suspend()
    run.run_children(20)

    tree = site.ask("GET", f"/jobs/{run.id}/tree")
    page = own_user.get(f"{site.url}/ui/jobs/{run.id}").raise_for_status().content

    assert (len(tree["nodes"]), tree["omitted"]) == (MAX_TREE_NODES, 10_000 - MAX_TREE_NODES)
    assert page.count(b"<use ") == MAX_DRAWN_NODES
    assert b"9,920 more jobs not shown" in page
    assert len(page) < 100_000
