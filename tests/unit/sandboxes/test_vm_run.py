"""The host's state of a VM sandbox across a pause. ``tests/vm`` covers real machines."""

from unittest import mock

from blixard.domain.identifiers.ids import new_id
from blixard.protocol.boxes import CreateSandboxRequest, StartProgramRequest, TerminalSize
from blixard.sandboxes.records import SandboxRecord
from blixard.sandboxes.run import ABANDONED_TERMINAL_SECONDS, NO_SECRETS
from blixard.sandboxes.vm.run import VmRun


async def test_slow_resume_keeps_terminal(tmp_path, monkeypatch):
    record = SandboxRecord.new("default", CreateSandboxRequest(id=new_id("box")))
    run = VmRun(record, tmp_path, 1, NO_SECRETS, None, vms=None, settings=None)
    shell = run.add_program(StartProgramRequest(id="shell", argv=("sh",), terminal=TerminalSize()), tmp_path)

    async def start_slowly():
        shell.read_at -= ABANDONED_TERMINAL_SECONDS + 1

    monkeypatch.setattr("blixard.sandboxes.vm.run.PersistentVm", mock.Mock(return_value=mock.AsyncMock()))
    monkeypatch.setattr(run, "_start_vm", start_slowly)
    monkeypatch.setattr(run, "_wait_for_end", mock.AsyncMock())
    await run.start()
    run.close_abandoned_terminals()
    await run.finish(immediately=True)
    run.discard_all()
    assert shell.problem is None
