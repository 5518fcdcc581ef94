"""`blixard deploy`, and submission by name over plain HTTP and from Python."""

import os
import subprocess
import sys

import blixard
from tests.integration.serve_rig import running
from tests.support import own_user
from tests.waiting import PATIENCE

JOBS = """
import datetime, blixard
app = blixard.App("shop")

@app.job(encoding="typed")
def report(day: datetime.date):
    return ["VERSION", day.year, blixard.current_job().headers]

@app.job(encoding="pickle", schedule="0 0 1 1 *")
def yearly(): ...
"""


def test_submit_by_name_across_a_restore_and_a_deploy(tmp_path):
    def run(data, *words):
        command = [sys.executable, "-m", "blixard", "--data-dir", data, *words]
        return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=PATIENCE, stderr=subprocess.STDOUT)

    (tmp_path / "jobs.py").write_text(JOBS.replace("VERSION", "first"))
    assert "shop.yearly is skipped" in run("old", "deploy", "jobs.py")
    run("old", "schedule", "remove", "shop.yearly")  # It would keep the code too.
    for path in (tmp_path / "old/blobs").rglob("*"):
        os.utime(path, (0, 0))
    run("old", "prune")
    run("old", "backup", "copy")
    run("new", "restore", "copy")

    with running(tmp_path / "new", worker=True) as server, own_user.client(base_url=f"{server.url}/api/v1") as http:
        path, body = "/functions/shop.report/jobs", {"id": "order-7", "kwargs": {"day": "2026-01-02"}}
        assert http.post(path, json=body).json() == {"id": "order-7", "created": True}
        (tmp_path / "jobs.py").write_text(JOBS.replace("VERSION", "second"))
        run("new", "deploy", "jobs:app")
        assert http.post(path, json=body).json() == {"id": "order-7", "created": False}
        assert http.post(path, json={"kwargs": {"dya": 1}}).status_code == 400
        assert "(day)" in http.get(f"{server.url}/ui/functions").text

        app = blixard.App("billing", server=server.url)
        app.on_submit(lambda headers: headers.update(user="ada"))
        with app.client:
            assert app.handle("order-7").result() == ["first", 2026, {}]
            assert app.function("shop.report").submit("2027-01-02").result() == ["second", 2027, {"user": "ada"}]
        assert run("new", "undeploy", "shop").split() == ["shop.report", "removed"]
        assert http.post(path, json={}).status_code == 404
