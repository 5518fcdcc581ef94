"""What jobs at isolation minimal do as programs without Blixard: bind sockets."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from blixard.domain.outcome import OutcomeKind
from blixard.execution.backends.environment import REPORT_VARIABLE
from blixard.execution.backends.files.workspace import create_short_link, remove_short_link
from tests.support.process_backend import Ear, Jobs, backend, jobs, make

__all__ = ["backend", "jobs"]  # fixtures

BINDS = """
import socket, tempfile
def job():
    socket.socket(socket.AF_UNIX).bind(tempfile.mkdtemp() + "/" + "x" * 20)
    print(tempfile.gettempdir())
"""


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["command", "function", "warm", "fork"])
async def test_a_job_binds_sockets_in_its_temporary_directory_however_deep_that_lies(
    tmp_path: Path, jobs: Jobs, kind: str
) -> None:
    deep = tmp_path / ("long" * 25)
    deep.mkdir()
    backend, ear = make(deep), Ear()
    await backend.start()
    options = {"warm": {"warm": True, "fork": "fork"}[kind]} if kind in ("warm", "fork") else {}
    execution = (
        jobs.command(sys.executable, "-c", f"{BINDS}\njob()") if kind == "command" else jobs.function(BINDS, **options)
    )
    outcome = await backend.execute(execution, ear)
    await backend.stop()
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error or ear.data.decode()
    assert not Path(ear.data.decode()).parents[1].is_symlink(), "a short path is left"


def test_short_paths_to_directories_that_are_gone_are_removed(tmp_path: Path) -> None:
    """A worker that was killed leaves its own, and its data directory may never be used again."""
    gone, other = tmp_path / "gone", tmp_path / "other"
    gone.mkdir()
    other.mkdir()
    old, used = create_short_link(str(gone)), create_short_link(str(other))
    gone.rmdir()
    new = create_short_link(str(tmp_path))
    assert [Path(path).is_symlink() for path in (old, used, new)] == [False, True, True]
    for directory in (other, tmp_path):
        remove_short_link(str(directory))


@pytest.mark.integration
@pytest.mark.parametrize("name", ["Application Support", "plain"])
async def test_variables_work_without_quotes(tmp_path, jobs, name):
    (tmp_path / name).mkdir()
    backend = make(tmp_path / name)
    ear = Ear()
    await backend.start()
    script = f"test -d $HOME && test -d $BLIXARD_OUTPUT && test -e ${REPORT_VARIABLE} && echo $HOME"
    outcome = await backend.execute(jobs.command("sh", "-c", script), ear)
    await backend.stop()
    assert outcome.kind is OutcomeKind.COMPLETED, ear.data.decode()
    assert ear.data.decode().startswith(str(tmp_path)) == (name == "plain")
