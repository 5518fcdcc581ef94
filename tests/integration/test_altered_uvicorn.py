"""``blixard serve`` on copies of uvicorn that are changed as a future release might be."""

import datetime as dt
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import uvicorn

from blixard.core.cluster.certificates import make_authority
from blixard.server.api.http.uvicorn_version import TESTED_VERSION
from tests.integration.data_dirs import make_data_dir
from tests.integration.own_network import own_network  # noqa: F401 -- a fixture
from tests.release import cells
from tests.support.processes import started, stop
from tests.waiting import PATIENCE

BLIXARD = (sys.executable, "-m", "blixard")
BYPASSED = {
    "on_header": (
        r"HttpRequestParser\(self\)",
        (
            "HttpRequestParser(type('Callbacks', (), "
            "{n: getattr(HttpToolsProtocol, n).__get__(self) for n in vars(HttpToolsProtocol) if n[:3] == 'on_'}))"
        ),
    ),
    "connection_made": (
        r"config\.http_protocol_class\(",
        "__import__('uvicorn.protocols.http.auto').protocols.http.auto.AutoHTTPProtocol(",
    ),
    "pause_writing": (r"FlowControl\(transport\)", r"\g<0>; transport.set_write_buffer_limits(2**30)"),
    **{
        name: (rf"\b{name}\b", f"new_{name}")
        for name in ("app_state", "capture_signals", "main_loop", "on_response_complete", "startup")
    },
}
"""For some overrides, a substitution after which uvicorn works without them."""
INTERNALS = (
    *("HttpToolsProtocol", "ServerState", "_unset_keepalive_if_required", "force_exit", "message_event", "parser"),
    *("read_paused", "response_started", "timeout_keep_alive"),
)


@pytest.fixture
def package(tmp_path, monkeypatch):
    """Return a copy of uvicorn with a higher version, which subprocesses import."""
    copy = tmp_path / "packages/uvicorn"
    shutil.copytree(Path(uvicorn.__file__).parent, copy, ignore=shutil.ignore_patterns("__pycache__"))
    with (copy / "__init__.py").open("a") as file:
        file.write("__version__ = '99.0'\n")
    monkeypatch.setenv("PYTHONPATH", str(copy.parent), prepend=os.pathsep if "PYTHONPATH" in os.environ else None)
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(make_data_dir(tmp_path)))
    return copy


def alter(package, pattern, replacement):
    files = [path for path in package.rglob("*.py") if re.search(pattern, path.read_text())]
    assert files
    for path in files:
        path.write_text(re.sub(pattern, replacement, path.read_text()))


def run(*arguments, code=0):
    command = [*BLIXARD, *arguments]
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    assert done.returncode == code, done.stderr
    return done


def refusal(*options):
    message = run("serve", *options, code=2).stderr
    assert f"uvicorn=={TESTED_VERSION}" in message
    assert "Traceback" not in message
    return message


def serve_one_job(*options):
    """Return the server's log."""
    with started([*BLIXARD, "serve", *options], stderr=subprocess.PIPE) as (server, _):
        assert run("run", "--", "echo", "hello").stdout == "hello\n"
        assert stop(server) == 0
        return server.stderr.read()


@pytest.mark.release
def test_compatible_version_serves_any_address(package):
    run("token", "create", "admin", "--scope", "admin")
    assert "passed the startup check" in serve_one_job("--host", "0.0.0.0")


@pytest.mark.parametrize("override", cells(BYPASSED, ci=["on_header"]))
def test_unused_override_refuses_other_addresses(package, override):
    alter(package, *BYPASSED[override])
    assert re.search(rf"cannot listen on 0.0.0.0, only on loopback: .*\b{override},", refusal("--host", "0.0.0.0"))


@pytest.mark.parametrize("override", cells(["on_response_complete", "startup"], ci=["on_response_complete"]))
def test_unused_override_warns_on_loopback(package, override):
    alter(package, *BYPASSED[override])
    assert f"overrides of {override}," in serve_one_job()


@pytest.mark.release
def test_e2b_address_is_refused(package, monkeypatch):
    alter(package, *BYPASSED["on_header"])
    monkeypatch.setenv("BLIXARD_SERVER__E2B_HOST", "0.0.0.0")
    assert "cannot listen on 0.0.0.0" in refusal("--e2b", "3030")


@pytest.mark.cluster
@pytest.mark.release
def test_forming_node_is_refused(package, monkeypatch, tmp_path):
    alter(package, *BYPASSED["on_header"])
    authority = make_authority("test", "test", dt.datetime.now(dt.UTC))
    (tmp_path / "ca.crt").write_text(authority.certificate)
    (tmp_path / "ca.key").write_text(authority.key)
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(tmp_path / "node"))
    monkeypatch.setenv("BLIXARD_SERVER__HOST", "::")
    monkeypatch.setenv("BLIXARD_CLUSTER__PEERS", "127.0.0.1,127.0.0.2,127.0.0.3")
    monkeypatch.setenv("BLIXARD_CLUSTER__ADDRESS", "127.0.0.1")
    monkeypatch.setenv("BLIXARD_CLUSTER__CA_CERTIFICATE", str(tmp_path / "ca.crt"))
    monkeypatch.setenv("BLIXARD_CLUSTER__CA_KEY", str(tmp_path / "ca.key"))
    assert "cannot listen on ::" in refusal()


@pytest.mark.parametrize("name", cells(INTERNALS, ci=["HttpToolsProtocol", "message_event"]))
def test_missing_internal_is_named(package, name):
    alter(package, rf"\b{name}\b", f"new_{name}")
    assert re.search(rf"the server cannot run on uvicorn 99.0: .*'{name}'", refusal())


@pytest.mark.release
def test_only_the_server_needs_uvicorn(package):
    shutil.rmtree(package)
    with started([*BLIXARD, "serve"]) as (server, line):
        package.with_suffix(".py").write_text("raise SystemExit('imported uvicorn')")
        assert run("--server", line.split()[-1], "run", "--", "echo", "remote").stdout == "remote\n"
        assert stop(server) == 0
    assert run("run", "--", "echo", "embedded").stdout == "embedded\n"
    run("mcp")
    assert "imported uvicorn" in run("serve", code=1).stderr
