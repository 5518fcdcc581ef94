"""The test job of `blixard doctor`, and the first line of its report."""

from __future__ import annotations

import json
import tempfile
from unittest.mock import AsyncMock, Mock

import pytest

from blixard.cli import checks, trial_job
from blixard.cli.checks import CheckResult, Status
from blixard.config.recorded import record_listening
from blixard.domain.payload import FunctionPayload
from blixard.errors import NotSupportedHere, ServerUnreachable, StoreFull
from blixard.protocol.route import Scope
from tests.unit.cli.fake_client import FakeClient

MINIMAL = {"SANDBOX__DEFAULT_ISOLATION": "minimal"}
REMOTE = {"SERVER": "http://127.0.0.1:1"}
ADVICE = "BLIXARD_SANDBOX__DEFAULT_ISOLATION=minimal"


@pytest.fixture
def doctor(shell, here, monkeypatch):
    """Run the command on a host whose probes find nothing wrong. Check the exit code, and that no file remains."""
    rows = [
        CheckResult(check=f"process jobs, {level}", status=Status.OK, found="") for level in ("minimal", "standard")
    ]
    monkeypatch.setattr(checks, "_check_backends", lambda _: rows)
    for name in ("vms", "user_namespaces", "bubblewrap", "cgroups", "server", "e2b_keys"):
        monkeypatch.setattr(checks, f"_check_{name}", lambda *_: ())
    monkeypatch.setattr(FakeClient, "whoami", AsyncMock(side_effect=ServerUnreachable("down")), raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(here))

    def run(*arguments, code=0, **settings):
        for name, value in settings.items():
            monkeypatch.setenv(f"BLIXARD_{name}", value)
        before = set(here.iterdir())
        said = shell.run("--data-dir", "data", "doctor", *arguments)
        assert (said.code, said.err, set(here.iterdir())) == (code, "", before)
        return said.out

    return run


def fail_at(monkeypatch, levels, error=NotSupportedHere):
    async def run(_settings, isolation):
        if isolation in levels:
            raise error("the cause")

    monkeypatch.setattr(checks, "run_trial_job", run)


@pytest.mark.parametrize(
    ("failing", "settings", "line"),
    [
        ("", {}, "Blixard works here: default jobs run."),
        ("standard", {}, "Default jobs cannot run here; missing: process jobs, standard."),
        ("standard", MINIMAL, "Blixard works here: default jobs run, without a sandbox."),
        ("minimal", MINIMAL, "Default jobs cannot run here; missing: process jobs, minimal."),
        ("minimal standard", {}, "Default jobs cannot run here; missing: process jobs, minimal; process jobs, st"),
        ("", REMOTE, "Blixard works here: default jobs go to the server, and can also run on this host."),
        ("standard", REMOTE, "Blixard works here as a client: default jobs go to the server, and cannot run on"),
        ("", {"SANDBOX__MINIMUM_ISOLATION": "maximum"}, "Default jobs cannot run here."),
        ("", {"WORKER__TYPES": "wasm"}, "Default jobs cannot run here."),
        ("", {"WORKER__QUEUES": "gpu"}, "Default jobs cannot run here."),
    ],
)
def test_first_line(failing, settings, line, doctor, monkeypatch):
    fail_at(monkeypatch, failing)
    text = doctor(code=int("missing" in line), **settings)
    assert text.startswith(line)
    assert (ADVICE in text) == (failing == "standard" and not settings)


@pytest.mark.parametrize(
    ("scope", "settings", "code"),
    [
        (Scope.WORKER, {}, 1),
        (Scope.SUBMIT, {}, 0),
        (Scope.OWNER, {}, 0),
        (Scope.OWNER, {"WORKER__REQUIRE": "standard"}, 1),
    ],
)
def test_a_remote_worker_fails_but_a_client_does_not(scope, settings, code, doctor, monkeypatch):
    fail_at(monkeypatch, "standard")
    monkeypatch.setattr(FakeClient, "whoami", AsyncMock(return_value=Mock(scopes=(scope,))))
    default_jobs = json.loads(doctor("--json", code=code, **REMOTE, **settings))[-1]
    assert default_jobs.get("essential", False) == bool(code)


@pytest.mark.parametrize("has_worker", [True, False])
def test_a_server_fails_only_if_it_has_a_worker(has_worker, doctor, here, monkeypatch):
    fail_at(monkeypatch, "standard")
    (here / "data").mkdir()
    record_listening(here / "data", REMOTE["SERVER"], has_worker=has_worker)
    monkeypatch.setattr(checks, "is_served", lambda _: True)
    assert doctor(code=int(has_worker)).startswith("Default jobs cannot run here")


def test_forbidden_level_is_not_advised(doctor, monkeypatch):
    fail_at(monkeypatch, "standard")
    assert ADVICE not in doctor(code=1, SANDBOX__MINIMUM_ISOLATION="standard")


def test_untrusted_default(doctor, here):
    (here / "blixard.toml").write_text('[sandbox]\ndefault_isolation = "minimal"\n')
    text = doctor(code=1)
    assert text.startswith("Default jobs cannot run here.")
    assert "cannot turn off sandboxes" in text


@pytest.mark.parametrize("error", [FileNotFoundError, StoreFull])
def test_unusable_temporary_directory(error, doctor, monkeypatch):
    fail_at(monkeypatch, "standard", error)
    text = doctor()
    assert text.startswith("Default jobs could not be tested here.")
    assert "TMPDIR" in text


def test_windows_runs_no_job(doctor, monkeypatch):
    monkeypatch.setattr(checks, "IS_LINUX", False)
    monkeypatch.setattr(checks, "IS_MACOS", False)
    assert doctor(**REMOTE).startswith("Blixard works here as a client: default jobs go to the server")
    assert [row["check"] for row in json.loads(doctor("--json"))] == ["python", "clock"]


def test_vm_jobs_need_a_hypervisor(doctor, monkeypatch):
    fail_at(monkeypatch, "")
    rows = {"microvm jobs, maximum": Status.OK, "hypervisor": Status.MISSING}
    found = [CheckResult(check=name, status=status, found="") for name, status in rows.items()]
    monkeypatch.setattr(checks, "_check_vms", lambda _: found)
    assert "missing: microvm jobs, maximum; hypervisor.\n" in doctor()


@pytest.mark.integration
def test_no_warning_without_qemu(shell, monkeypatch, caplog):
    fail_at(monkeypatch, "")
    monkeypatch.setattr("blixard.infrastructure.ProductionInfrastructureFactory.missing_for_vms", lambda _: "no QEMU")
    monkeypatch.setattr(checks, "_check_vms", lambda _: ())
    said = shell.run("doctor")
    assert "no QEMU" in said.out
    assert "SKIP_VM_MANAGER" not in said.out + said.err + caplog.text


@pytest.mark.integration
def test_job_avoids_the_configured_store(doctor, here):
    files = {"LOG__AUDIT_FILE": str(here / "audit"), "STORAGE__BLOB_URL": f"file://{here}/bucket"}
    rows = json.loads(doctor("--json", **MINIMAL, **REMOTE, **files, SERVER__NAMESPACE="team"))
    assert (rows[-1]["status"], rows[-1]["found"]) == ("ok", "a test job ran with minimal isolation")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("function", "seconds", "cause"), [("os:chdir", 100, "TypeError"), ("signal:pause", 2, "did not finish within")]
)
def test_job_fails_or_hangs(function, seconds, cause, doctor, monkeypatch):
    monkeypatch.setattr(trial_job, "FunctionPayload", lambda **_: FunctionPayload(function=function))
    monkeypatch.setattr(trial_job, "TRIAL_SECONDS", seconds)
    text = doctor(code=1, **MINIMAL)
    assert text.startswith("Default jobs cannot run here")
    assert cause in text
