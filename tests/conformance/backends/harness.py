"""What the behavioural suite needs to know of a backend. One ``BackendHarness`` is one way to run a Python program on
one backend.

A new backend adds a module ``harness_NAME.py`` beside this one with a list ``HARNESSES``; nothing else changes.
"""

from __future__ import annotations

import asyncio
import enum
import hashlib
import importlib
import itertools
import json
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any  # options of a spec are passed through to JobSpec, which checks them

from blixard.domain.grants import InputFile
from blixard.domain.job_io.job_call import JobCall
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome
from blixard.domain.payload import Encoding, FunctionPayload, Payload
from blixard.domain.requirements import Isolation, JobRequirements, VmMode
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings, Execution, ExecutionBackend, OutputStream, StopReason

DEADLINE = 100.0
"""Seconds after which a wait of a test has failed. Generous: the machine may be loaded."""
_numbers = itertools.count(1)
"""Of jobs and files. No two tests use the same, since they share backends."""


class Capability(enum.StrEnum):
    """What not every guest can do. A harness has each of these, or says in ``lacks`` why not."""

    FUNCTIONS = "functions"
    """Python functions with arguments and results."""
    SIGNALS = "signals"
    """The guest has signals: it can die of one and can handle SIGTERM."""
    PROCESSES = "processes"
    """The guest can start further processes."""
    PROCESSES_SEEN = "processes_seen"
    """The host sees the guest's processes among its own."""
    SHORT_JOBS = "short_jobs"
    """Hundreds of jobs take seconds."""
    LIVE_GRANTS = "live_grants"
    """What is done to a granted path on the host while the job runs is seen by the job, and the other way round."""
    GRANTED_HERE = "granted_here"
    """What is granted by a relative path lies in the working directory, or is it."""
    CALLS = "calls"
    """A program can speak with its worker: blixard.current_job()."""
    LINES = "lines"
    """A program tells its worker lines of JSON; the harness has a ``teller``."""
    FUNCTION_STREAMS_ORDERED = "function_streams_ordered"
    """stdout and stderr of Python functions keep their order to each other."""
    MEMORY_LIMIT = "memory_limit"
    """``requirements.memory_mb`` ends what uses more."""
    PROGRAM_EXITS = "program_exits"
    """A program has completed when it ends with exit code 0, and prints an uncaught exception.

    A function has to return or raise.
    """
    PROGRAM_TRACEBACK = "program_traceback"
    """An uncaught exception of a program is told in the outcome's error, not only on stderr."""
    WARM = "warm"
    """Function jobs reuse a process."""
    BULK = "bulk"
    """The backend is a ``BulkBackend``, too."""
    FILES_PRIVATE = "files_private"
    """What was not granted cannot be seen or written."""
    OUTPUT_DIRECTORY = "output_directory"
    """What a job leaves in its output directory comes out, whatever it does there and however it ends."""
    FORGOTTEN_FILES = "forgotten_files"
    """What a job writes beside its output directory is named on its standard error."""
    ENVIRONMENT_PATHS = "environment_paths"
    """PATH, HOME and TMPDIR are set."""


@dataclass(frozen=True, eq=False)
class BackendHarness:
    """``program`` turns Python source into a payload and its blobs; the directory it gets is private to the call.

    The program's arguments are the job's, ``sys.argv[1:]``; ``arguments_prefix`` is put before them.
    """

    name: str
    create: Callable[[BackendSettings], ExecutionBackend]
    program: Callable[[Path, str], tuple[Payload, dict[str, Path]]]
    isolation: Isolation
    capabilities: frozenset[Capability]
    lacks: Mapping[Capability, str] = field(default_factory=dict)
    arguments_prefix: Callable[[str], Sequence[str]] = lambda _source: ()
    vm_mode: VmMode | None = None
    teller: Callable[[Path, str, str], tuple[Payload, dict[str, Path]]] | None = None
    """Turns a text into a program that tells it to its worker, and then does what the last word says: exit N or hang.
    """
    spec: Mapping[str, Any] = field(default_factory=dict)
    """Fields of JobSpec that every job of this harness has."""
    encode_arguments: Callable[[Sequence[str]], bytes] = lambda words: json.dumps(words).encode()
    settings: Mapping[str, Any] = field(default_factory=dict)
    """Further fields of BackendSettings."""
    differs: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Documented differences from other backends, each with parts of the names of the tests that it rules out."""


def load_harnesses() -> list[BackendHarness]:
    """Return the harnesses of every ``harness_*.py`` beside this file."""
    found: list[BackendHarness] = []
    for path in sorted(Path(__file__).parent.glob("harness_*.py")):
        module = importlib.import_module(f"{__package__}.{path.stem}" if __package__ else path.stem)
        found.extend(module.HARNESSES)
    return found


class Recorder:
    """An ``ExecutionObserver`` that keeps what it hears, and lets a test wait for output or the start."""

    def __init__(self) -> None:
        self.started_at: int | None = None
        self.chunks: list[tuple[int, OutputStream, bytes]] = []
        self.calls: list[JobCall] = []
        self.answer: Callable[[JobCall], None] | None = None
        self.closed = False
        self._changed = asyncio.Event()

    def started(self, at: int) -> None:
        assert not self.closed, "started after execute had returned"
        assert self.started_at is None, "started twice"
        self.started_at = at
        self._changed.set()

    def output(self, at: int, stream: OutputStream, data: bytes) -> None:
        assert not self.closed, "output after execute had returned"
        assert data, "empty output"
        self.chunks.append((at, stream, bytes(data)))
        self._changed.set()

    def called(self, call: JobCall) -> None:
        assert not self.closed, "a call after execute had returned"
        self.calls.append(call)
        self._changed.set()
        if self.answer is not None:
            self.answer(call)

    def data(self, stream: OutputStream | None = None) -> bytes:
        return b"".join(data for _, of, data in self.chunks if stream is None or of is stream)

    @property
    def stdout(self) -> str:
        return self.data(OutputStream.STDOUT).decode()

    @property
    def stderr(self) -> str:
        return self.data(OutputStream.STDERR).decode()

    async def wait(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(DEADLINE):
            while not condition():
                self._changed.clear()
                await self._changed.wait()

    async def wait_for_output(self, text: str) -> None:
        await self.wait(lambda: text in self.data().decode(errors="replace"))


@dataclass
class Running:
    """A job under way: its attempt, what was heard of it, and the task whose result is the outcome."""

    ref: AttemptRef
    observer: Recorder
    task: asyncio.Task[Outcome]

    async def end(self) -> Outcome:
        async with asyncio.timeout(DEADLINE):
            return await self.task


class Rig:
    """A started backend with short ways to run things on it."""

    def __init__(
        self, harness: BackendHarness, backend: ExecutionBackend, root: Path, settings: BackendSettings
    ) -> None:
        self.harness = harness
        self.backend = backend
        self.root = root
        self.settings = settings
        self._running: list[Running] = []
        self._specs: dict[str, tuple[JobSpec, dict[str, Path]]] = {}

    def program(
        self,
        source: str,
        arguments: Sequence[str] = (),
        *,
        stdin: bytes | None = None,
        inputs: Mapping[str, bytes] | None = None,
        **options: Any,
    ) -> Execution:
        """Return an execution of a Python program, told by its source."""
        payload, blobs = self.harness.program(self._directory("program"), source)
        placed, files = self._place(inputs or {})
        words = [*self.harness.arguments_prefix(source), *arguments]
        return Execution(
            ref=self.next_ref(),
            spec=self._spec(payload, options),
            arguments=self.harness.encode_arguments(words),
            inputs=placed,
            blobs={**blobs, **files},
            stdin=None if stdin is None else self._file(stdin),
            output=self._output(),
        )

    def teller(self, text: str, then: str = "exit 0", **options: Any) -> Execution:
        """Return an execution of a program that tells the text to its worker, and then exits or hangs."""
        assert self.harness.teller is not None
        payload, blobs = self.harness.teller(self._directory("program"), text, then)
        return Execution(ref=self.next_ref(), spec=self._spec(payload, options), blobs=blobs, output=self._output())

    def function(
        self,
        source: str,
        *args: object,
        name: str = "jobs:job",
        encoding: Encoding = Encoding.JSON,
        arguments: bytes | None = None,
        inputs: Mapping[str, bytes] | None = None,
        **options: Any,
    ) -> Execution:
        """Return an execution of ``job`` in a module ``jobs`` with this source.

        Equal calls share one spec, as in a batch.
        """
        key = repr((source, name, encoding, sorted(options.items(), key=str)))
        if key not in self._specs:
            digest, directory = self.bundle({"jobs.py": source})
            payload = FunctionPayload(function=name, bundle=digest, encoding=encoding)
            self._specs[key] = (self._spec(payload, options), {digest: directory})
        spec, blobs = self._specs[key]
        placed, files = self._place(inputs or {})
        return Execution(
            ref=self.next_ref(),
            spec=spec,
            arguments=json.dumps([list(args), {}]).encode() if arguments is None else arguments,
            inputs=placed,
            blobs={**blobs, **files},
            output=self._output(),
        )

    def bundle(self, files: Mapping[str, str]) -> tuple[str, Path]:
        """Write a bundle directory and return its digest and place."""
        digest = hashlib.sha256(json.dumps(files, sort_keys=True).encode()).hexdigest()
        directory = self.root / "bundles" / digest
        for name, text in files.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text)
        return digest, directory

    def next_ref(self) -> AttemptRef:
        return AttemptRef("default", f"job_{next(_numbers)}", 1)

    def begin(self, execution: Execution) -> Running:
        """Start the execution in a task of its own."""
        observer = Recorder()
        task = asyncio.create_task(self._execute(execution, observer), name=execution.ref.job_id)
        running = Running(execution.ref, observer, task)
        self._running.append(running)
        return running

    async def end_all(self) -> None:
        """End what a test has left running: the next one needs its slots."""
        left = [running for running in self._running if not running.task.done()]
        for running in left:
            self.backend.interrupt(running.ref, StopReason.KILL)
        await asyncio.gather(*(running.task for running in left), return_exceptions=True)

    async def run(self, execution: Execution) -> tuple[Outcome, Recorder]:
        running = self.begin(execution)
        return await running.end(), running.observer

    def many(self, count: int) -> int:
        """Return how many jobs are enough to find what only many do: a fifth where each has a process of its own."""
        return count if Capability.WARM in self.harness.capabilities else count // 5

    async def _execute(self, execution: Execution, observer: Recorder) -> Outcome:
        try:
            return await self.backend.execute(execution, observer)
        finally:
            observer.closed = True

    def _spec(self, payload: Payload, options: Mapping[str, Any]) -> JobSpec:
        wanted = {**self.harness.spec, **options}
        memory = wanted.pop("memory_mb", None)
        needs = self.requirements(memory_mb=memory)
        return JobSpec(name="test", payload=payload, requirements=needs, **wanted)

    def requirements(self, *, memory_mb: int | None = None) -> JobRequirements:
        """Return what every job of this harness asks for."""
        return JobRequirements(isolation=self.harness.isolation, vm_mode=self.harness.vm_mode, memory_mb=memory_mb)

    def _place(self, inputs: Mapping[str, bytes]) -> tuple[tuple[InputFile, ...], dict[str, Path]]:
        files = {}
        placed = []
        for path, data in inputs.items():
            digest = hashlib.sha256(data).hexdigest()
            files[digest] = self._file(data)
            placed.append(InputFile(path=path, digest=digest))
        return tuple(placed), files

    def _output(self) -> str:
        return str(self.root / f"output-{next(_numbers)}")

    def _file(self, data: bytes) -> Path:
        path = self._directory("blob") / "data"
        path.write_bytes(data)
        path.chmod(0o444)
        return path

    def _directory(self, kind: str) -> Path:
        path = self.root / f"{kind}-{next(_numbers)}"
        path.mkdir(parents=True)
        path.chmod(0o755)
        return path


def left(execution: Execution, outcome: Outcome) -> dict[str, bytes]:
    """Return the regular files that the job left."""
    assert execution.output is not None
    place = Path(execution.output)
    assert outcome.left_files == place.is_dir()
    files = [path for path in place.rglob("*") if path.is_file() and not path.is_symlink()]
    return {str(path.relative_to(place)): path.read_bytes() for path in files}


async def wait_until(condition: Callable[[], bool], what: str) -> None:
    """Look again and again until the condition holds; for states that nothing announces, such as a process being
    gone."""
    end = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < end, f"waited {DEADLINE:g} s in vain: {what}"
        await asyncio.sleep(0.01)  # sleep: nothing announces it
