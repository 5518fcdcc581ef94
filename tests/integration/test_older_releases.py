"""Releases before the previous one: what they have stored still works, and their workers are refused."""

import contextlib
import json
import re

import httpx
import pytest

import blixard
from tests.integration.release_rig import open_site
from tests.support.previous_release import COMMITS, VERSION
from tests.support.processes import stop
from tests.waiting import PATIENCE, until

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def site(version):
    with open_site(version) as site:
        yield site


@pytest.mark.release
@pytest.mark.parametrize("version", [version for version in COMMITS if version != VERSION])
def test_suspended_runs_survive_an_upgrade(site):
    old_server = site.serve("old")
    old_worker = site.work("old")
    jobs = site.start_jobs("old", "suspended_programs.py")
    store_id = site.get("cluster").get("store_id")  # Releases before 0.7.0 have none.
    stop(old_worker)
    stop(old_server)
    site.serve("new")
    assert store_id in (None, site.get("cluster")["store_id"])
    site.work("new")
    site.run("new", "python", "suspended_programs.py", site.old_version, *jobs)


@pytest.mark.parametrize("version", ["0.3.0"])
def test_old_e2b_keys_work_and_doctor_reports_them(site):
    def create(release, name, **options):
        return json.loads(site.run(release, "blixard", "token", "create", name, "--e2b", "--json", **options))

    def reported():
        checks = json.loads(site.run("new", "blixard", "doctor", "--json", local=True))
        return {name for check in checks for name in re.findall(r"(\w+) \(token_", check["found"])}

    stored = create("old", "stored", local=True)
    assert reported() == {"stored"}
    revoked = create("old", "revoked", local=True)  # This works only if doctor has not migrated the store.
    site.serve("new")
    for made in (stored, revoked, create("new", "confined")):
        headers = {"X-API-Key": made["secret"]}
        httpx.get(f"{site.e2b_url}/v2/sandboxes", headers=headers, trust_env=False, timeout=PATIENCE).raise_for_status()
    site.run("new", "blixard", "token", "revoke", revoked["token"]["id"])
    assert reported() == {"stored"}


NESTED = """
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


@pytest.mark.parametrize("version", ["0.7.0"])
def test_equal_nested_steps(site):
    cases = [(kind, where) for kind in ("job", "workflow") for where in ("inside", "failed", "after")]
    cases.remove(("job", "inside"))  # Its only record does not say which of the two steps has stored it.
    (site.home / "nested.py").write_text(NESTED)
    old_server = site.serve("old")
    old_worker = site.work("old")
    jobs = [site.run("old", "python", "nested.py", *case) for case in cases]
    until(lambda: all(any(each.get("outcome") for each in site.get(f"jobs/{job}")["attempts"]) for job in jobs))
    stop(old_worker)
    stop(old_server)
    site.serve("new")
    site.work("new")
    with contextlib.closing(blixard.App("nested", server=site.url)) as app:
        for run in map(app.handle, jobs):
            if run.done():
                run.retry()
            else:
                run.signal("go")
            assert run.result(timeout=PATIENCE) == ["outer of inner 1", "later"]


@pytest.mark.parametrize("version", ["0.9.0"])
def test_a_worker_that_is_too_old_exits_with_the_upgrade_path(site):
    site.serve("new")
    assert "docs/how-to/upgrade.md" in site.run("old", "blixard", "worker", fails=True, timeout=PATIENCE)
    assert site.get("workers") == []


@pytest.mark.parametrize("version", ["0.9.0"])
def test_a_worker_that_is_too_old_exits_when_its_server_is_upgraded(site):
    old_server = site.serve("old")
    old_worker = site.work("old")
    stop(old_server)
    site.serve("new")
    assert old_worker.wait(PATIENCE) != 0
