"""Histories that workers of release 0.7 and of this release take over from each other."""

import contextlib

import pytest

import blixard
from tests.integration.test_mixed_versions import site  # noqa: F401 -- a fixture
from tests.support.processes import stop
from tests.waiting import PATIENCE, until

pytestmark = pytest.mark.timeout(300)

PROGRAM = """
import sys
import blixard

app = blixard.App("nested")

@app.job
def nest(where):
    job = blixard.current_job()

    def outer():
        inner = job.step("work", lambda: f"inner {job.attempt}")
        if where == "inside":
            job.wait_for("go")
        assert where != "failed" or job.attempt > 1
        return f"outer of {inner}"

    first = job.step("work", outer)
    if where == "after":
        job.wait_for("go")
    return [first, job.step("work", lambda: "later")]

if __name__ == "__main__":
    print(nest.options(workflow=sys.argv[1] == "workflow").submit(sys.argv[2]).id)
"""


@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])
def test_equal_nested_steps(site, first, second):  # noqa: F811 -- the fixture
    cases = [(kind, where) for kind in ("job", "workflow") for where in ("inside", "failed", "after")]
    if first == "old":
        cases.remove(("job", "inside"))  # Its only record does not say which of the two steps has stored it.
    site.old_version = "0.7.0"
    (site.home / "nested.py").write_text(PROGRAM)
    site.serve("new")
    worker = site.work(first)
    with contextlib.closing(blixard.App("nested", server=site.url)) as app:
        runs = [app.handle(site.run("old", "python", "nested.py", *case)) for case in cases]
        until(lambda: all(any(each.outcome for each in run.detail().attempts) for run in runs))
        stop(worker)
        site.work(second)
        for run in runs:
            if run.done():
                run.retry()
            else:
                run.signal("go")
            assert run.result(timeout=PATIENCE) == ["outer of inner 1", "later"]


UNREAD = """
import asyncio
import blixard

app = blixard.App("unread")

@app.job
def fail():
    raise ValueError

@app.job(workflow=True)
async def flow():
    await asyncio.wait([asyncio.create_task(fail.submit().result_async())])
    return "done"

if __name__ == "__main__":
    print(flow.submit().result(), flow.submit().result())
"""


def test_a_new_warning_on_an_old_server(site, capfd):  # noqa: F811 -- the fixture
    site.old_version = "0.7.0"
    (site.home / "unread.py").write_text(UNREAD)
    site.serve("old")
    site.work("new")
    assert site.run("old", "python", "-W", "error", "unread.py") == "done done"
    assert capfd.readouterr().err.count("never read the asyncio task") == 1
