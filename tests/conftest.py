"""Settings for all tests, so that results do not depend on the shell, the home directory or chance."""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import gc
import logging
import os
import shutil
import signal
import ssl
import sys
import tempfile
from collections import Counter
from collections.abc import Generator, Iterator
from pathlib import Path

import certifi
import pytest
from hypothesis import HealthCheck, settings

from blixard import telemetry
from blixard.execution.worker.open_files import raise_open_file_limit
from tests.cache import CACHE
from tests.seeds import CHOSEN

pytest.register_assert_rewrite("tests.support")
pytest_plugins = [
    "tests.tier_selection",
    "tests.longest_first",
    "tests.rotation",
    "tests.network_relay",
    "tests.migrated_store",
    "tests.linux_only",
    "tests.without_sandboxes",
]

# A shell makes background commands ignore SIGINT, and nohup makes them ignore SIGHUP. Child processes would inherit
# that.
for number, default in (
    (signal.SIGINT, signal.default_int_handler),
    (signal.SIGHUP, signal.SIG_DFL),
    (signal.SIGQUIT, signal.SIG_DFL),
    (signal.SIGTERM, signal.SIG_DFL),
):
    if signal.getsignal(number) == signal.SIG_IGN:
        signal.signal(number, default)

# Sandboxes exit with their last client, so that no test leaves processes to the next. Tests of lingering override this.
os.environ["BLIXARD_SANDBOX__LINGER"] = "0"

# Tests bind Unix sockets in their temporary directories, for which the default of macOS is too long.
if sys.platform == "darwin":
    tempfile.tempdir = os.path.realpath("/tmp")
    raise_open_file_limit()  # The event loops of replayed workflows stay open, and would use up its 256 descriptors.

# The S3 client refuses to start without certificates, even for plain HTTP, and a minimal host has none.
if ssl.get_default_verify_paths().cafile is None and not any(Path("/etc/ssl/certs").glob("*")):
    os.environ["SSL_CERT_FILE"] = certifi.where()

# Every run tries the same examples. `make soak` chooses a seed to explore new ones.
settings.register_profile(
    "blixard", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=CHOSEN is None
)
settings.load_profile("blixard")


def use_temporary_home() -> None:
    """Keep the tests away from the user's settings, logins and data. Build caches stay where they are."""
    os.environ["BLIXARD_CACHE"] = str(CACHE)
    os.environ.setdefault("CARGO_HOME", str(Path.home() / ".cargo"))
    os.environ.setdefault("RUSTUP_HOME", str(Path.home() / ".rustup"))
    for kind in ("CACHE", "CONFIG", "DATA", "STATE"):
        os.environ.pop(f"XDG_{kind}_HOME", None)
    os.environ["HOME"] = home = tempfile.mkdtemp(prefix="blixard-test-home-")
    owner = os.getpid()
    atexit.register(lambda: os.getpid() == owner and shutil.rmtree(home, ignore_errors=True))


use_temporary_home()


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if CHOSEN is not None:
        config.option.hypothesis_seed = str(CHOSEN)


def pytest_report_header() -> list[str]:
    return [] if CHOSEN is None else [f"repeat this run with BLIXARD_TEST_SEED={CHOSEN}"]


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector, which would repeatedly scan the growing set of modules and tests."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()  # They live until the end, so later collections need not scan them either.
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one process at a time import a test file, so that the others find its bytecode in the cache."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as file:
        with contextlib.suppress(OSError):  # NFS cannot lock a file that is open only for reading.
            fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Reject two tests with one id: pytest-xdist would silently run only one of them."""
    duplicates = [name for name, count in Counter(item.nodeid for item in items).items() if count > 1]
    if duplicates:
        raise pytest.UsageError(f"several tests have the same id: {', '.join(duplicates)}")


@pytest.fixture(autouse=True)
def _keeps_working_directory() -> Iterator[None]:
    """Fail a test that changes the working directory: later tests would start programs there."""
    before = Path.cwd()
    yield
    after = Path.cwd()
    os.chdir(before)
    assert after == before


@pytest.fixture(autouse=True)
def _no_deferred_logging() -> Iterator[None]:
    """Drop the logging setup that a command deferred: it would remove the handler of a later test's ``caplog``."""
    level = logging.root.level
    yield
    logging.root.setLevel(level)  # A quiet command would hide later tests' warnings.
    telemetry._deferred.clear()
    logging.root.handlers[:] = [h for h in logging.root.handlers if not isinstance(h, telemetry._LazyConfigHandler)]
