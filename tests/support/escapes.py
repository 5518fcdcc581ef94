"""Runs the escape attempts in a sandbox."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from blixard.domain.grants import Grants
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome
from blixard.domain.payload import CommandPayload, Payload, ScriptPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import Execution
from blixard.execution.backends.sandbox.backend import SandboxBackend
from blixard.execution.backends.sandbox.layout import interpreter_directories, package_directory
from tests.conformance.backends.harness import Recorder
from tests.integration.sandbox_attacks import ATTACKS

FORMS = ("script", "command")
UNGRANTED = "script without grants"
"""Its sandbox is prepared in advance, on the shared root."""
SECRET = "the secret of the host"
HIDDEN = ("/var", "/srv", "/mnt", "/boot", "/opt", "/etc/ssh", "/run/docker.sock")
ATTEMPTS = [
    (name, form)
    for name, source in ATTACKS.items()
    for form in (*FORMS, UNGRANTED)
    if form != UNGRANTED or "{granted" not in source
]


@dataclass
class Prison:
    """A backend, and a piece of the host beside it that its jobs must not reach."""

    backend: SandboxBackend
    root: Path
    facts: dict[str, object]
    number: int = 0

    @property
    def granted(self) -> Path:
        return self.root / "granted"

    async def run(self, form: str, source: str, **options: object) -> tuple[Outcome, Recorder]:
        self.number += 1
        payload, blobs = self._payload(form, source)
        needs = JobRequirements(isolation=Isolation.STANDARD)
        grants = Grants() if form == UNGRANTED else Grants(write=(str(self.granted),))
        spec = JobSpec(name="attack", payload=payload, requirements=needs, grants=grants, timeout=60.0)
        observer = Recorder()
        execution = Execution(ref=AttemptRef("default", f"job_{self.number}", 1), spec=spec, blobs=blobs)
        return await self.backend.execute(execution, observer), observer

    def _payload(self, form: str, source: str) -> tuple[Payload, dict[str, Path]]:
        if form == "command":
            return CommandPayload(argv=(sys.executable, "-c", source)), {}
        directory = self.root / f"bundle-{self.number}"
        directory.mkdir()
        (directory / "main.py").write_text(source)
        return ScriptPayload(path="main.py", bundle="code"), {"code": directory}


def shown_in_home(home: str) -> list[str]:
    """Names in the home directory that lead to the interpreter, which every sandbox shows."""
    places = [*interpreter_directories(), package_directory(), "/home/job"]
    return sorted({p[len(home) + 1 :].split("/")[0] for p in places if p.startswith(home + "/")})


def make_facts(root: Path, outsider: subprocess.Popen[bytes], port: int, abstract: str) -> dict[str, object]:
    home = os.path.realpath(str(Path.home()))
    return {
        "secret": str(root / "secret" / "secret.txt"),
        "scratch": str(root / "scratch"),
        "granted": str(root / "granted"),
        "pid": outsider.pid,
        "port": port,
        "abstract": abstract,
        "home": home,
        "shown": shown_in_home(home),
        "hidden": {path: shown_in_home(path) for path in HIDDEN} | {"/sys": ["fs"], "/sys/fs": ["cgroup"]},
    }


@pytest.fixture(scope="module")
def root() -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(prefix="blixard-escape-"))
    for name in ("secret", "granted", "scratch"):
        (path / name).mkdir()
    (path / "secret" / "secret.txt").write_text(SECRET)
    yield path
    shutil.rmtree(path)


@pytest.fixture(scope="module")
def facts(root: Path) -> Iterator[dict[str, object]]:
    abstract = f"blixard-escape-{os.getpid()}"
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket(socket.AF_UNIX) as listener:
        listener.bind("\0" + abstract)
        listener.listen()
        outsider = subprocess.Popen(["sleep", "600"])
        try:
            yield make_facts(root, outsider, server.getsockname()[1], abstract)
            assert outsider.poll() is None, "a process of the host was ended"
        finally:
            outsider.kill()
            outsider.wait()
