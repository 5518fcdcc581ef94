"""Each attempt of an installed app's workflow is a fork of a template, unless forks would share something."""

import subprocess
import sys
import tempfile

import psutil
import pytest

import blixard
from tests.support.app_project import SOURCE, open_project, outcomes
from tests.waiting import PATIENCE, until

FALLBACK = "imports the app again"
FORKED = f"""{SOURCE}
import logging.handlers, random, signal, socket, subprocess, sys, threading

record("import")
atexit.register(record, "import-atexit")
logging.getLogger("audit").addHandler(logging.FileHandler("audit.log"))
signal.signal(signal.SIGCHLD, on_child := lambda *_: None)
sys.__stdout__.write("buffered by the import\\n")
UNSEEDED, SEEDED = random.Random(), random.Random(7)
with open("secret", "r+") as file:
    SECRET = file.read()
Path("plugins").mkdir(exist_ok=True)
PLUGINS = [path.name for path in Path("plugins").glob("*")]
DAILY = logging.handlers.TimedRotatingFileHandler("daily.log", "D", delay=True)
DAILY.rolloverAt -= 86400  # as if the import were a day old

@app.job
def logs_daily():
    DAILY.handle(logging.makeLogRecord(dict(msg="line")))

@app.job
def inspects():
    state["calls"] = state.get("calls", 0) + 1
    logging.getLogger("audit").warning("audited")
    return dict(
        same=[state["calls"], SEEDED.randrange(100), signal.getsignal(signal.SIGCHLD) is on_child],
        unique=[os.getpid(), os.getsid(0), random.random(), UNSEEDED.random()],
        template=os.getppid(),
        inputs=[VERSION, SECRET],
        plugins=PLUGINS,
    )

def export():
    while not exists("export"):
        threading.Event().wait(0.05)
    state["connection"] = socket.socketpair()
    state["connection"][1].send(b"for the template")
    record("exported")
    threading.Event().wait()

threading.Thread(target=export, name="OtelBatchSpanRecordProcessor", daemon=True).start()

@app.job
def receives():
    return state["connection"][0].recv(100).decode()

@app.job
def awaits_a_child():
    from blixard.job.current import is_process_wanted
    from blixard.sdk.replay.attempt import Attempt

    def poll(attempt, ids, seconds=0, original=Attempt.poll):
        if seconds:
            record("stayed")
        return original(attempt, ids, seconds)

    Attempt.poll = poll
    while exists("crowded") and not is_process_wanted():
        time.sleep(0.01)
    double.options(delay=3600).submit(1).result()

@app.job
def leaves_a_file():
    signal.file = open("left", "w")
    signal.file.write("flushed")

@app.job
def leaves_a_daemon():
    subprocess.run("sleep 600 & echo daemon $! >> events", shell=True, start_new_session=True)
    while not exists(blixard.current_job().id):
        time.sleep(0.01)
"""


@pytest.fixture
def project(tmp_path_factory):
    with open_project(tmp_path_factory.mktemp("app")) as project:
        project.deploy(FORKED)
        (project.home / "secret").write_text("old")
        yield project


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with open_project(tmp_path_factory.mktemp("app")) as project:
        project.deploy(FORKED)
        (project.home / "secret").write_text("old")
        worker = project.work()
        yield project
        worker.terminate()
        assert worker.wait(PATIENCE) == 0
        assert not any(map(psutil.pid_exists, project.pids("import") + project.pids("enter")))
        assert FALLBACK not in project.log
        assert project.log.count("buffered by the import") == len(project.pids("import"))


def run(project, name="inspects", **options):
    return project.submit_named(f"shop:{name}", workflow=True, **options).result(PATIENCE)


def start_daemon(project):
    """Return a running workflow, and the PID of a process that it has orphaned."""
    count = len(project.pids("daemon"))
    job = project.submit_named("shop:leaves_a_daemon", workflow=True)
    until(lambda: len(project.pids("daemon")) > count)
    return job, project.pids("daemon")[-1]


def test_six_workflows_share_one_import_and_one_slot(project):
    project.work("--concurrency", "1")
    jobs = [project.shop.async_flow.submit() for _ in range(6)]
    assert [job.result(PATIENCE) for job in jobs] == [8] * 6
    assert len(project.pids("import")) == 2, project.log


def test_each_attempt_has_its_own_state_and_lifespan(served):
    first, second = run(served), run(served)
    assert first["template"] == second["template"]
    assert first["same"] == second["same"] == [1, 41, True]
    assert not set(first["unique"]) & set(second["unique"])
    pid = second["unique"][0]
    until(lambda: not psutil.pid_exists(pid))
    assert [served.pids(event).count(pid) for event in ("enter", "exit", "atexit", "import-atexit")] == [1] * 4


def test_a_short_wait_takes_no_second_attempt(served):
    def runs_in_one_attempt():
        job = served.shop.async_flow.submit()
        return job.result(PATIENCE) == 8 and outcomes(job) == ["completed"]

    until(runs_in_one_attempt)


def test_a_workflow_waits_in_place_unless_its_process_is_wanted(served):
    lone = served.submit_named("shop:awaits_a_child", workflow=True)
    until(lambda: "suspended" in outcomes(lone))
    assert len(served.pids("stayed")) == 1
    (served.home / "crowded").touch()
    neighbor, _ = start_daemon(served)
    job = served.submit_named("shop:awaits_a_child", workflow=True)
    until(lambda: job.state() == "in_progress")
    run(served)
    (served.home / neighbor.id).touch()
    until(lambda: "suspended" in outcomes(job))
    assert len(served.pids("stayed")) == 1


def test_forks_do_not_share_an_exporters_connection(served):
    template = run(served)["template"]
    (served.home / "export").touch()
    until(lambda: template in served.pids("exported"))
    (served.home / "export").unlink()
    assert run(served, "receives") == ""


def test_an_open_file_is_flushed_at_exit(served):
    run(served, "leaves_a_file")
    until(lambda: (served.home / "left").read_text() == "flushed")


def test_an_attempt_takes_only_its_own_processes_with_it(served):
    started = [start_daemon(served), start_daemon(served)]
    for job, daemon in started:
        assert psutil.pid_exists(daemon)
        (served.home / job.id).touch()
        job.result(PATIENCE)
        until(lambda daemon=daemon: not psutil.pid_exists(daemon))


def test_a_stopped_daemon_disappears_while_its_attempt_runs(served):
    job, daemon = start_daemon(served)
    psutil.Process(daemon).kill()
    until(lambda: not psutil.pid_exists(daemon))
    (served.home / job.id).touch()
    job.result(PATIENCE)


def test_the_template_outlives_crashes_and_timeouts(served):
    template = run(served)["template"]
    with pytest.raises(blixard.WorkerLost, match="exited with code 9"):
        run(served, "crashes", retry=blixard.RetryPolicy(max_lost=0))
    with pytest.raises(blixard.JobTimedOut):
        run(served, "blocks", timeout=0.1, grace=0.1)
    assert run(served)["template"] == template


def test_killing_the_template_loses_nothing(served):
    template = psutil.Process(run(served)["template"])
    job, _ = start_daemon(served)
    processes = [template.parent(), template, *template.children(recursive=True)]
    template.kill()
    until(lambda: not any(process.is_running() for process in processes))
    (served.home / job.id).touch()
    job.result(PATIENCE)
    assert outcomes(job) == ["lost", "completed"]


def test_the_next_attempt_sees_changed_files(served):
    template = run(served)["template"]
    job, _ = start_daemon(served)
    served.deploy(f"{FORKED}\nVERSION = 2\n")
    assert run(served)["inputs"] == [2, "old"]
    (served.home / "secret").write_text("new")
    assert run(served)["inputs"] == [2, "new"]
    (served.home / job.id).touch()
    job.result(PATIENCE)
    assert outcomes(job) == ["completed"]
    until(lambda: not psutil.pid_exists(template))
    assert "cannot start" not in served.log


def test_the_next_attempt_sees_a_changed_file_in_memory(project):
    with tempfile.NamedTemporaryFile(dir="/dev/shm", buffering=0) as secret:
        project.deploy(f"{FORKED}\nSECRET = Path({secret.name!r}).read_text()\n")
        project.work()
        assert run(project)["inputs"][1] == ""
        secret.write(b"new")
        assert run(project)["inputs"][1] == "new"


def test_a_suspension_flushes_sentry(project):
    (project.home / "sentry_sdk.py").write_text("def flush(): open('flushed', 'w').close()")
    project.deploy(f"{FORKED}\nimport sentry_sdk\n")
    (project.home / "secret").touch()
    project.work()
    project.submit_named("shop:awaits_a_child", workflow=True)
    until((project.home / "flushed").exists)


def test_a_changed_file_reloads_all_processes(project):
    project.deploy(FORKED)
    (project.home / "secret").write_text("old")
    project.work("--reload")
    run(project)
    (project.home / "secret").write_text("new")
    assert run(project)["inputs"][1] == "new"
    assert project.submit_named("shop:inspects").result(PATIENCE)["inputs"][1] == "new"


def test_the_next_attempt_sees_a_new_plugin(served):
    assert run(served)["plugins"] == []
    (served.home / "plugins/new.py").touch()
    assert run(served)["plugins"] == ["new.py"]


def test_forks_do_not_repeat_a_timed_rotation(served):
    for _ in range(3):
        run(served, "logs_daily")
    assert (served.home / "daily.log").read_text() == "line\n" * 3


def test_a_rotated_log_is_reopened(served):
    run(served)
    (served.home / "audit.log").rename(served.home / "audit.log.1")
    run(served)
    assert (served.home / "audit.log").read_text() == "audited\n"


def test_a_hazard_is_logged_once_and_checked_again_on_reload(project):
    project.deploy(f"{FORKED}\nLOOP = asyncio.get_event_loop()\n@app.job\ndef binds(): return LOOP is state['loop']")
    worker = project.work("--reload")
    assert [run(project, "binds"), run(project, "binds")] == [True, True]
    assert len(project.pids("import")) == 3
    assert project.log.count(FALLBACK) == 1
    project.deploy(FORKED)
    until(lambda: "reloading the app" in project.log)
    assert run(project)["template"] in project.pids("import")
    start_daemon(project)
    worker.kill()
    until(lambda: not any(map(psutil.pid_exists, project.pids("import") + project.pids("daemon"))))


def test_forking_can_be_turned_off(project):
    project.environment["BLIXARD_WORKER__FORK_WORKFLOWS"] = "false"
    project.work()
    assert run(project)["unique"][0] in project.pids("import")
    assert FALLBACK not in project.log


@pytest.mark.release
def test_max_jobs_replaces_the_template(project):
    project.work("--max-jobs", "2")
    first, second, third = (run(project)["template"] for _ in range(3))
    assert first == second != third
    until(lambda: not psutil.pid_exists(first))


@pytest.mark.release
def test_a_frozen_template_cannot_keep_a_job_running(project):
    project.work()
    template = psutil.Process(run(project)["template"])
    job, daemon = start_daemon(project)
    template.suspend()
    job.cancel()
    until(lambda: not psutil.pid_exists(daemon))
    assert run(project)["template"] != template.pid


@pytest.mark.release
def test_a_failing_lifespan_postpones_the_workflow(project):
    project.work()
    run(project)
    (project.home / "broken").touch()
    job = project.shop.async_flow.submit()
    until(lambda: "the database is down" in project.log)
    (project.home / "broken").unlink()
    assert job.result(PATIENCE) == 8
    assert "lost" not in outcomes(job)


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("count", [500, 5000])
def test_memory_and_descriptors_are_flat(project, count):
    worker = psutil.Process(project.work().pid)
    template = psutil.Process(run(project)["template"])

    def measure_after(workflows):
        for _ in range(workflows // 10):
            jobs = [project.shop.async_flow.submit() for _ in range(10)]
            assert [job.result(PATIENCE) for job in jobs] == [8] * 10
        until(lambda: not template.children())
        return [(each.memory_info().rss - each.memory_info().shared, each.num_fds()) for each in (worker, template)]

    before = measure_after(count * 2 // 5)
    after = measure_after(count * 3 // 5)
    print(before, after)
    for (old_memory, old_files), (memory, files) in zip(before, after, strict=True):
        assert memory < old_memory + (4 << 20)
        assert files <= old_files + 10
    assert len(project.pids("import")) == 2


HAZARDS = {
    "threading.Thread(target=signal.pause, name='poller').start()": "started a thread (poller)",
    "s = socket.socket(); own = socket.create_server(('127.0.0.1', 0)); s.connect(own.getsockname())": "(127.0.0.1:",
    "file = open('lock', 'a')": "/lock)",
    "handler = logging.FileHandler('log', 'w')": "/log)",
    "db = sqlite3.connect('db'); db.execute('create table t (a)')": "/db)",
    "os.dup2(os.open(os.devnull, os.O_WRONLY), 2)": "left a file",
    "child = subprocess.Popen(['true'])": "started a process",
    "memory = mmap.mmap(-1, 1)": "shared memory",
    "loop = asyncio.get_event_loop()": "event loop",
    "loop = asyncio.get_event_loop(); asyncio.run(asyncio.sleep(0))": "event loop",
    "asyncio.get_event_loop().call_later(9, print)": "event loop",
    "asyncio.get_event_loop().set_exception_handler(print)": "event loop",
    "loop = asyncio.new_event_loop()": "eventpoll",
    "odd = type('Meta', (type,), {'__hash__': None})('Odd', (), {})()": "cannot be checked",
    "signal.alarm(600)": "set a timer",
    "random.seed(os.getpid())": "computed value",
    "generator = random.Random(os.getpid())": "random number generator",
    "generator = random.Random(os.getpid()); import gc; gc.freeze()": "random number generator",
    "import copy; generator = copy.deepcopy(random.Random(7))": "random number generator",
    "owner = uuid.uuid4()": "random ID or key (shop.py:1)",
    "import os; scratch = str(os.getpid())": "read its process ID (shop.py:1)",
    "key = secrets.token_hex()": "random ID or key",
    "scratch = tempfile.TemporaryDirectory(dir='.')": "temporary",
    "os.mkdir(f'scratch-{os.getpid()}')": "temporary",
    "tempfile.TemporaryDirectory(dir='.').cleanup()": "None",
    "asyncio.run(asyncio.sleep(0))": "None",
    "random.seed(7)": "None",
    "handler = logging.FileHandler('log', 'a+')": "None",
    "sink = type('Sink', (), {'__module__': 'loguru._file_sink'})(); sink._file = open('log', 'a', 1)": "None",
    "handler = logging.handlers.RotatingFileHandler('log', maxBytes=9)": "None",
    "handler = logging.Handler(); handler.socket = socket.socket(type=socket.SOCK_DGRAM)": "None",
}
CHECK = """
import asyncio, logging.handlers, mmap, os, random, secrets, signal, socket, sqlite3, subprocess, sys, tempfile
import threading, uuid, uvloop
from blixard.execution.backends.installed.forking.app_state import AppState

for source in sys.argv[1:]:
    if os.fork() == 0:
        state = AppState(channel := socket.socket())
        with state.importing(own_loop := uvloop.new_event_loop()):
            exec(compile(source, "shop.py", "exec"))
        print(state.find_hazard(), flush=True)
        os._exit(0)
    os.wait()
"""


def test_a_restored_numpy_generator_prevents_forking(tmp_path):
    unused = "import numpy.random as r; bits = r.PCG64(); others = r.default_rng(), r.RandomState()"
    restored = f"{unused}; bits.state = r.PCG64(7).state"
    output = subprocess.check_output([sys.executable, "-c", CHECK, unused, restored], cwd=tmp_path, text=True)
    assert output.splitlines() == ["None", "used or restored a random number generator of NumPy"]


def test_what_a_fork_would_share_is_found(tmp_path):
    output = subprocess.check_output([sys.executable, "-c", CHECK, *HAZARDS], cwd=tmp_path, text=True)
    found = dict(zip(HAZARDS, output.splitlines(), strict=True))
    assert {source: hazard for source, hazard in found.items() if HAZARDS[source] not in hazard} == {}
