"""An on-disk cache of compiled modules. See DESIGN.md for its crash guarantees.

An entry consists of the artifact ``KEY.cwasm`` and its seal ``KEY.json``, which holds the size and checksum and is
written last. An artifact is native code that runs when loaded, so the directory is private to this user (mode 0700),
and an artifact is used only if it matches its seal.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import hashlib
import importlib.metadata
import logging
import os
import platform
import stat
import tempfile
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar

import msgspec

from blixard.domain.rules.limits import MIB
from blixard.execution.backends.outcomes import AttemptRefused, refusal_error
from blixard.execution.backends.wasm.host import ZygoteLost
from blixard.execution.backends.wasm.messages import (
    COMPONENT_HEADER,
    CommandComponent,
    CompileReport,
    FunctionType,
    describe_settings,
)

MAX_MODULE_BYTES = 256 * MIB
MAX_CACHE_BYTES = 2048 * MIB
MAX_MEMORY_ENTRIES = 1024
"""Maximum number of verified entries, and of rejected modules, cached in memory."""
MAX_SEAL_BYTES = 8 * MIB
MAX_COMPILES = 2
"""Maximum number of concurrent compilations, each of which uses all CPUs."""
LOCK_POLL_SECONDS = 0.05
STALE_PART_SECONDS = 3600.0
_KEY_PATTERN = "[0-9a-f]" * 64
_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH
_MAGIC = b"\0asm"
_CORE_VERSION = b"\x01\0\0\0"
_FORMAT = 1

logger = logging.getLogger(__name__)
K = TypeVar("K")
V = TypeVar("V")
FileIdentity = tuple[int, int, int, int]
Compile = Callable[[int, int], Awaitable[CompileReport]]
"""Compiles the module in the first file into the second, and returns a report."""


class CompiledModule(msgspec.Struct, frozen=True, kw_only=True):
    """A verified artifact. It can be evicted while in use, in which case ``get`` recompiles the module."""

    key: str
    artefact: Path
    functions: dict[str, FunctionType]
    component: CommandComponent | None = None
    module_memories: int = 1


class _Checksum(msgspec.Struct, frozen=True, kw_only=True):
    size: int
    checksum: str
    functions: dict[str, FunctionType]
    component: CommandComponent | None = None
    module_memories: int = 1


class ModuleCache:
    """Compiles each module once. Bound to one event loop, but several processes may share the directory."""

    def __init__(
        self,
        directory: Path,
        compile_module: Compile,
        *,
        fuel: bool,
        max_bytes: int = MAX_CACHE_BYTES,
        portable: bool = False,
    ) -> None:
        self._directory = directory
        self._compile = compile_module
        self._max_bytes = max_bytes
        self._build_id = _describe_build(fuel=fuel, portable=portable)
        self._digests: OrderedDict[FileIdentity, str] = OrderedDict()
        self._ready: OrderedDict[str, tuple[CompiledModule, FileIdentity]] = OrderedDict()
        self._refused: OrderedDict[str, AttemptRefused] = OrderedDict()
        self._compiling: dict[str, asyncio.Task[CompiledModule]] = {}
        self._compiles = asyncio.Semaphore(MAX_COMPILES)
        self.compiled = 0
        """Number of modules compiled by this process, for tests and statistics."""

    def open(self, private: Path) -> None:
        """Create the directory with access for this user only, falling back to ``private``. Raises ``OSError``."""
        try:
            _ensure_private_directory(self._directory)
        except OSError as error:
            logger.warning("cannot use the Wasm cache, so modules will be compiled for this worker only: %s", error)
            self._directory = private
            _ensure_private_directory(private)
        self._remove_partial_files()

    def _remove_partial_files(self) -> None:
        """Delete partial files left by a crash, except recent ones, which another process may still be writing."""
        for part in self._directory.glob("new-*.part"):
            try:
                if time.time() - part.stat().st_mtime > STALE_PART_SECONDS:
                    part.unlink()
            except FileNotFoundError:
                continue  # Another process has finished writing the file.

    def find(self, module: Path) -> CompiledModule | None:
        """Return the module if this process has verified it and its files are unchanged. Costs a few stat calls."""
        digest = self._digests.get(_get_file_identity(module.stat()))
        found = self._ready.get(digest) if digest is not None else None
        if digest is None or found is None:
            return None
        try:
            unchanged = _get_file_identity(found[0].artefact.stat()) == found[1]
        except FileNotFoundError:
            unchanged = False
        if not unchanged:
            del self._ready[digest]
            return None
        self._ready.move_to_end(digest)
        return found[0]

    def evict(self, compiled: CompiledModule) -> None:
        """Evict an entry that an executor could not use, so that the next ``get`` recompiles the module."""
        for digest, (found, _) in list(self._ready.items()):
            if found.key == compiled.key:
                del self._ready[digest]
        self._checksum_path(compiled.key).unlink(missing_ok=True)

    async def get(self, module: Path) -> CompiledModule:
        """Return the compiled module, compiling it if necessary. Concurrent callers share one compilation.

        The compilation continues if a caller is cancelled. Raises ``AttemptRefused`` and ``ZygoteLost``.
        """
        if (found := self.find(module)) is not None:
            return found
        digest = await self._digest(module)
        if (refused := self._refused.get(digest)) is not None:
            raise refused.with_traceback(None)  # the traceback would keep alive every job that got this error
        if (task := self._compiling.get(digest)) is None:
            task = asyncio.create_task(self._load_or_compile(digest, module), name=f"wasm-compile-{digest[:12]}")
            self._compiling[digest] = task
            task.add_done_callback(lambda done: self._on_compiled(digest, done))
        return await asyncio.shield(task)

    async def stop(self) -> None:
        tasks = list(self._compiling.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _on_compiled(self, digest: str, task: asyncio.Task[CompiledModule]) -> None:
        del self._compiling[digest]
        if task.cancelled():
            return
        error = task.exception()
        if isinstance(error, AttemptRefused) and not error.error.retryable:
            _cache_put(self._refused, digest, error)

    async def _digest(self, module: Path) -> str:
        found = os.stat(module)
        if found.st_size > MAX_MODULE_BYTES:
            raise refusal_error(
                "ModuleTooLarge", f"the module is {found.st_size} bytes; the limit is {MAX_MODULE_BYTES}"
            )
        identity = _get_file_identity(found)
        if (digest := self._digests.get(identity)) is None:
            digest = await asyncio.to_thread(_hash_file, module)
            _cache_put(self._digests, identity, digest)
        return digest

    async def _load_or_compile(self, digest: str, module: Path) -> CompiledModule:
        # `prune --unused` finds the entries of a deleted module by its digest.
        key = f"{digest}.{hashlib.sha256(self._build_id.encode()).hexdigest()}"
        _check_header(module)
        _ensure_private_directory(self._directory)  # A cleaner may have deleted it.
        async with self._compiles, _DirectoryLock(self._directory / f"{key}.lock"):
            seal = await asyncio.to_thread(self._read_entry, key)
            if seal is None:
                seal = await self._build(key, module)
                self.compiled += 1
        compiled = CompiledModule(
            key=key,
            artefact=self._artifact_path(key),
            functions=seal.functions,
            component=seal.component,
            module_memories=seal.module_memories,
        )
        _cache_put(self._ready, digest, (compiled, _get_file_identity(compiled.artefact.stat())))
        return compiled

    def _read_entry(self, key: str) -> _Checksum | None:
        """Return an entry's seal, or None if it is missing or the artifact does not match it."""
        try:
            with self._checksum_path(key).open("rb") as file:
                seal = msgspec.json.decode(file.read(MAX_SEAL_BYTES), type=_Checksum)
            artefact = self._artifact_path(key)
            if artefact.stat().st_size != seal.size or _hash_file(artefact) != seal.checksum:
                return None
            os.utime(self._checksum_path(key))
        except (OSError, msgspec.DecodeError):
            return None
        return seal

    async def _build(self, key: str, module: Path) -> _Checksum:
        source = os.open(module, os.O_RDONLY | os.O_CLOEXEC)
        target, name = tempfile.mkstemp(dir=self._directory, prefix="new-", suffix=".part")
        try:
            report = await self._compile(source, target)
            if report.error:
                raise _to_attempt_error(report)
            return await asyncio.to_thread(self._store, key, target, Path(name), report)
        finally:
            os.close(source)
            os.close(target)
            await asyncio.to_thread(Path(name).unlink, missing_ok=True)

    def _store(self, key: str, target: int, name: Path, report: CompileReport) -> _Checksum:
        os.fsync(target)
        seal = _Checksum(
            size=os.fstat(target).st_size,
            checksum=_hash_file(name),
            functions=report.functions,
            component=report.component,
            module_memories=report.module_memories,
        )
        # Remove the seal first, so that a crash while replacing the artifact leaves no valid entry.
        self._checksum_path(key).unlink(missing_ok=True)
        name.rename(self._artifact_path(key))
        part = self._directory / f"new-{key}.seal.part"
        part.write_bytes(msgspec.json.encode(seal))
        part.rename(self._checksum_path(key))
        self._evict(key)
        return seal

    def _evict(self, keep: str) -> None:
        """Delete the least recently used entries until the cache is within its size limit."""
        entries = []
        for path in self._directory.glob(f"{_KEY_PATTERN}*.cwasm"):
            seal = self._checksum_path(path.stem)
            with contextlib.suppress(FileNotFoundError):  # another process may be evicting concurrently
                used = seal.stat().st_mtime if seal.exists() else 0.0
                entries.append((used, path.stat().st_size, path.stem))
        total = sum(size for _, size, _ in entries)
        for _, size, key in sorted(entries):
            if total <= self._max_bytes:
                return
            if key != keep:
                self._checksum_path(key).unlink(missing_ok=True)
                self._artifact_path(key).unlink(missing_ok=True)
                (self._directory / f"{key}.lock").unlink(missing_ok=True)
                total -= size

    def _artifact_path(self, key: str) -> Path:
        return self._directory / f"{key}.cwasm"

    def _checksum_path(self, key: str) -> Path:
        return self._directory / f"{key}.json"


class _DirectoryLock:
    """A per-entry file lock, so that only one process compiles a module. Released if its holder dies."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = -1

    async def __aenter__(self) -> None:
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        while True:
            try:
                fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                await self._wait()
            else:
                return

    async def _wait(self) -> None:
        try:
            # Another process is compiling the module, and flock offers no event to wait on.
            await asyncio.sleep(LOCK_POLL_SECONDS)
        except asyncio.CancelledError:
            os.close(self._file)
            raise

    async def __aexit__(self, *_: object) -> None:
        os.close(self._file)


def _ensure_private_directory(directory: Path) -> None:
    """Make the directory private, which a copied one may not be, and delete entries that others could have written."""
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    found = directory.stat()
    if found.st_uid != os.geteuid():
        raise PermissionError(errno.EPERM, f"the directory is owned by user {found.st_uid}", str(directory))
    if not found.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        return
    directory.chmod(0o700)
    for path in [*directory.glob(f"{_KEY_PATTERN}.*"), *directory.glob("new-*.part")]:
        if found.st_mode & _BY_OTHERS or path.lstat().st_mode & _BY_OTHERS or path.lstat().st_uid != os.geteuid():
            path.unlink()


def _describe_build(*, fuel: bool, portable: bool) -> str:
    """Describe everything that an artifact depends on, other than the module."""
    settings = describe_settings(fuel=fuel, portable=portable)
    processor = "any" if portable else _cpu_features()
    return f"{_FORMAT} {importlib.metadata.version('wasmtime')} {settings} {platform.machine()} {processor}"


def _cpu_features() -> str:
    try:
        text = Path("/proc/cpuinfo").read_text()
    except OSError:
        return "unknown"
    found = (line.partition(":")[2] for line in text.splitlines() if line.lower().startswith(("flags", "features")))
    return hashlib.sha256(" ".join(sorted(set(next(found, "").split()))).encode()).hexdigest()


def _check_header(module: Path) -> None:
    with module.open("rb") as file:
        head = file.read(8)
    if head in (_MAGIC + _CORE_VERSION, COMPONENT_HEADER):
        return
    if head[:4] == _MAGIC and len(head) == 8:
        raise refusal_error("InvalidModule", f"unknown WebAssembly version ({head[4:].hex()})")
    hint = "compile the text with `wat2wasm` first" if head.lstrip().startswith((b"(module", b"(;", b";;")) else None
    raise refusal_error(
        "InvalidModule", "this is not a WebAssembly module: it does not begin with \\0asm and a version", hint
    )


def _to_attempt_error(report: CompileReport) -> Exception:
    if report.error in {"SandboxFailed", "CompilerLost"}:
        return ZygoteLost(report.message)
    return refusal_error(report.error, report.message, report.hint)


def _get_file_identity(found: os.stat_result) -> FileIdentity:
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _cache_put(table: OrderedDict[K, V], key: K, value: V) -> None:
    table[key] = value
    if len(table) > MAX_MEMORY_ENTRIES:
        table.popitem(last=False)
