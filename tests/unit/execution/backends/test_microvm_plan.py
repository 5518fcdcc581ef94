"""What a job in a virtual machine needs."""

from __future__ import annotations

from pathlib import Path

from blixard.domain.grants import Grants
from blixard.domain.lease import AttemptRef
from blixard.domain.payload import CommandPayload, ScriptPayload
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.vm.backend.plan import GUEST_MEMORY_MB, plan_job


def test_a_small_script_needs_the_same_machine_as_a_command(tmp_path: Path) -> None:
    """So that the template that was made first serves both: another one takes a boot."""
    (tmp_path / "hello.py").write_text("print('hello')\n")
    settings = BackendSettings(scratch=tmp_path, memory_mb=512 - GUEST_MEMORY_MB)
    ref = AttemptRef("default", "job_1", 1)
    payloads = CommandPayload(argv=("true",)), ScriptPayload(path="hello.py", bundle="code")
    specs = [JobSpec(name="small", payload=payload) for payload in payloads]
    plans = [plan_job(Execution(ref=ref, spec=spec, blobs={"code": tmp_path}), settings) for spec in specs]
    assert [plan.need.memory_mb for plan in plans] == [512, 512]


def test_what_is_shown_twice_is_sent_once(tmp_path: Path) -> None:
    """``--here`` shows a directory at its own place, and what is in it in the working directory."""
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub" / "data").write_bytes(bytes(1000))
    grants = Grants(read=(str(tmp_path),), here=str(tmp_path))
    spec = JobSpec(name="small", payload=CommandPayload(argv=("true",)), grants=grants)
    plan = plan_job(Execution(ref=AttemptRef("default", "job_1", 1), spec=spec), BackendSettings(scratch=tmp_path))
    assert plan.files.size == 1000
    assert {(bind.path, bind.name) for bind in plan.order.binds} == {(str(tmp_path), "0"), ("/work/sub", "0/sub")}
