"""An embedded client's jobs on macOS. ``test_macos_jobs.py`` runs this program in an empty directory."""

import fcntl
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import blixard

app = blixard.App("mac")
job = app.job(isolation="minimal")
calls = []


@job
def echo(text):
    print(text)
    Path("out/copy").write_text(text)
    calls.append(text)
    return len(calls), "blixard.execution.backends.zygote.server" in sys.modules


@app.job(isolation="minimal", workflow=True)
def flow():
    return echo.submit("child").result()


@job
def hold(path):
    """Leave a lock to a child in another session. The first attempt then kills its supervisor."""
    with Path(path).open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        subprocess.Popen(["sleep", "600"], stdin=file, start_new_session=True)
    if blixard.current_job().attempt == 1:
        os.kill(os.getppid(), signal.SIGKILL)
        time.sleep(600)
    return blixard.current_job().attempt


def find_refusal(**options):
    try:
        echo.options(**options).submit("refused").result()
    except blixard.BlixardError as error:
        return f"{error} {error.hint}"
    raise AssertionError(f"a job ran with {options}")


def main():
    text = "x" * 100_000
    handle = echo.submit(text)
    _, is_fork = handle.result()
    assert not is_fork
    assert handle.artifacts()[0].read() == text.encode()
    assert flow.submit().result()
    assert [echo.options(warm="fork").submit("a").result()[0] for _ in range(2)] == [1, 1]

    lock = Path("lock").absolute()
    assert hold.submit(str(lock)).result() == 2
    with lock.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)

    assert "ISOLATION=minimal" in find_refusal(isolation="standard")
    assert "require Linux" in find_refusal(isolation="maximum")
    assert "cannot enforce memory_mb" in find_refusal(memory_mb=100)
    assert "cannot enforce cpus" in find_refusal(cpus=1)


if __name__ == "__main__":
    main()
