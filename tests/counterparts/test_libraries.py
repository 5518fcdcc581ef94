"""Popular libraries behave the same in plain Python, in a fresh sandbox, with warm=True and with warm="fork"."""

import gzip
import json
import os
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from blixard.execution.backends.fork_safety import TESTED
from tests.counterparts.install import install_with_dependencies
from tests.counterparts.library_cases import CASES
from tests.counterparts.library_driver import JOBS, MODES
from tests.release import cells
from tests.waiting import PATIENCE

pytestmark = pytest.mark.timeout(func_only=True)  # the first run installs the environment
HERE = Path(__file__).parent
ROOT = HERE.parents[1]
PLAIN_RUNS = 2
MODULE = """
import sys, time
WAS_LOADED, IMPORTED_AT = {library!r} in sys.modules, time.time_ns()
{source}
def report():
    same, random = job()
    return {{"same": same, "random": random, "was_loaded": WAS_LOADED, "imported_at": IMPORTED_AT}}
"""
SENTRY = """
import sentry_sdk
sentry_sdk.init("http://key@127.0.0.1:{port}/1", auto_enabling_integrations=False)
def job():
    raise ValueError("the job has failed")
"""


@pytest.fixture(scope="module")
def python():
    """An interpreter with the libraries and with this checkout's dependencies."""
    return install_with_dependencies("libraries")


def run_plain(python, directory, network):
    home = tempfile.mkdtemp(dir=directory)
    environment = {"HOME": home, "TMPDIR": home, "PATH": os.defpath, "PYTHONPATH": str(directory / "code")}
    offline = [] if network else ["unshare", "--map-root-user", "--net"]  # onnxruntime would send telemetry
    command = [*offline, python, "-B", "-c", "import case, json; print(json.dumps(case.report()))"]
    done = subprocess.run(
        command, cwd=home, env=environment, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    return json.loads(done.stdout or "{}") | {"stderr": done.stderr}


def run_everywhere(python, library, source, *, network=False, images=False):
    """Return the reports of the jobs in each mode, and of plain Python."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name, ThreadPoolExecutor(1) as pool:
        directory = Path(name)
        (directory / "code").mkdir()
        (directory / "code/case.py").write_text(MODULE.format(library=library, source=source))
        plain = [pool.submit(run_plain, python, directory, network) for _ in range(PLAIN_RUNS)]
        command = [
            python,
            "-P",
            HERE / "library_driver.py",
            directory,
            *["--network"] * network,
            *["--images"] * images,
        ]
        environment = {**os.environ, "PYTHONPATH": str(ROOT / "src")}
        output = subprocess.check_output(command, env=environment, timeout=PATIENCE)
        return {"plain": [run.result() for run in plain]} | json.loads(output)


def count_imports(reports):
    return len({report["imported_at"] for report in reports})


def compare_with_plain(modes, case):
    for mode, reports in modes.items():
        assert all("same" in report for report in reports), (mode, reports[-1]["stderr"])
        compared = reports[:1] if mode.endswith("warm") and case.keeps_state else reports
        assert [report["same"] for report in compared] == [modes["plain"][0]["same"]] * len(compared), mode
    reports = [report for each in modes.values() for report in each]
    for draws in zip(*(report["random"] for report in reports), strict=True):
        assert len(set(map(str, draws))) == len(reports), draws


@pytest.mark.release
def test_a_library_in_an_image_behaves_as_in_plain_python():
    case = CASES["numpy"]
    modes = run_everywhere(sys.executable, case.library, case.source, images=True)
    compare_with_plain(modes, case)
    imports = {mode: count_imports(reports) for mode, reports in modes.items() if mode != "plain"}
    assert imports == {f"{way}-{mode}": 1 if MODES[mode] else JOBS for way in ("switch", "execute") for mode in MODES}
    assert not any(report["was_loaded"] for reports in modes.values() for report in reports)


@pytest.mark.parametrize("case", cells(CASES.values(), ci=[CASES["pandas"]]), ids=CASES)
def test_a_library_behaves_as_in_plain_python(python, case):
    modes = run_everywhere(python, case.library, case.source)
    compare_with_plain(modes, case)
    assert count_imports(modes["warm"]) == 1, modes["warm"][0]["stderr"]
    if case.is_preloaded:
        assert [report["was_loaded"] for report in modes["fresh"][1:]] == [True] * (JOBS - 1)
    if case.is_forked:
        assert count_imports(modes["fork"]) == 1, modes["fork"][0]["stderr"]
    notices = [report["stderr"].count("warm process is exiting") for report in modes["fork"]]
    assert notices == [count_imports(modes["fork"]) > 1] + [0] * (JOBS - 1)


def test_every_trusted_library_is_compared():
    compared = {case.library.partition(".")[0] for case in CASES.values() if case.is_preloaded and case.is_forked}
    assert TESTED - {"mpl_toolkits"} == compared  # a part of matplotlib


def test_sentry_receives_the_exception_of_every_job(python):
    envelopes = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            envelopes.append(gzip.decompress(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_): ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            modes = run_everywhere(python, "sentry_sdk", SENTRY.format(port=server.server_port), network=True)
        finally:
            server.shutdown()
    assert [report["error"] for mode in MODES for report in modes[mode]] == ["ValueError"] * len(MODES) * JOBS
    events = [json.loads(line) for envelope in envelopes for line in envelope.splitlines()]
    errors = [(event["event_id"], event["exception"]["values"][0]["value"]) for event in events if "exception" in event]
    assert list(dict(errors).values()) == ["the job has failed"] * (PLAIN_RUNS + len(MODES) * JOBS)
