"""One set of tasks under Celery's prefork worker and an app worker. The conversion guide lists each difference."""

import json
from collections import Counter

import psutil
import pytest

from tests.counterparts.web_rig import open_web_project
from tests.waiting import PATIENCE, until

pytestmark = pytest.mark.release

COMMANDS = {
    "celery": "-A compared worker --pool=prefork -c1 -lINFO --without-mingle --without-gossip --without-heartbeat",
    "blixard": "worker --app compared:app --processes 1",
}
SAME_RESULTS = {"logs": 0, "uses_alarm": ["alarm"], "uses_loop": "slept"}
DIFFERENT_RESULTS = {
    "raises": {"celery": "ZeroDivisionError", "blixard": "JobFailed"},
    "multiplies": {"celery": "30", "blixard": "101010"},
    "ignores_timeout": {"celery": "TimeLimitExceeded", "blixard": "JobTimedOut"},
    "times_out": {"celery": "SoftTimeLimitExceeded", "blixard": "JobTimedOut"},
    "catches_timeout": {"celery": "partial", "blixard": "JobTimedOut"},
    "crashes_once": {"celery": "WorkerLostError", "blixard": "WorkerLost"},
    "crashes": {"celery": "WorkerLostError", "blixard": "WorkerLost"},
}


@pytest.mark.parametrize("system", COMMANDS)
def test_tasks(tmp_path_factory, system):
    is_celery = system == "celery"
    expected = SAME_RESULTS | {name: results[system] for name, results in DIFFERENT_RESULTS.items()}
    home = tmp_path_factory.mktemp(system)
    with open_web_project(home) as project:
        project.environment |= {"SYSTEM": system, "BLIXARD_SERVER__SHUTDOWN_GRACE": "1h"}
        worker = project.start(system, *COMMANDS[system].split())
        assert project.start("compared", *expected).wait(PATIENCE) == 0
        until((home / "started").exists)
        until(lambda: psutil.pid_exists(int((home / "child").read_text())) == is_celery)
        worker.terminate()
        (home / "signalled").touch()
        assert worker.wait(PATIENCE) == 0

    assert json.loads((home / "results.json").read_text()) == expected
    events = Counter((home / "events").read_text().splitlines())
    assert events == {"cleaned up": 1, "crashed once": 1, "crashed": 1 if is_celery else 4, "finished after SIGTERM": 1}
    for text in ("a printed line", "a warning", "a subprocess's line", "in raises", "in times_out"):
        assert text in project.log
    assert ("an info record" in project.log) == is_celery
