"""Run Wasm modules in this process, which is an executor and never the worker.

This module uses ``_thread`` because ``threading`` would add a fork hook and a lot of memory to every fork.
"""

from __future__ import annotations

import _thread
import functools
import os
import platform
import re
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import msgspec
import wasmtime
import wasmtime.component

from blixard.domain.rules.limits import MAX_REPORT_LINE_BYTES
from blixard.execution.backends.wasm.messages import (
    ABORTED_EXIT_CODE,
    MAX_WASM_STACK_BYTES,
    CommandComponent,
    ModuleEnding,
    RunReport,
    RunRequest,
)

if TYPE_CHECKING:  # wasmtime does not export this name, so any release may move it.
    from wasmtime._exportable import AsExtern

MAX_TABLE_ELEMENTS = 1_000_000
MAX_TABLES = 16
MAX_COMPONENT_INSTANCES = 1000
"""A component has a core instance for each shared library, and a few for its adapters."""
COMPONENT_TABLE_FACTOR = 4
"""A component may have this many times more tables than a module, each smaller by the same factor."""
MAX_LOADED_MODULES = 16
MAX_BACKTRACE_LINES = 64

_PIPE_BYTES = 1 << 16
"""A pipe's capacity, so that a single read drains it."""
_WASI = "wasi_snapshot_preview1"
_I32 = wasmtime.ValType.i32
_CAUSE = re.compile(r"^Caused by:\n(.*)", re.DOTALL | re.MULTILINE)
_INTERRUPTED = "wasm trap: interrupt"
_OUT_OF_FUEL = "wasm trap: all fuel consumed by WebAssembly"

Program = wasmtime.InstancePre | wasmtime.component.Component


class _GuestExit(Exception):
    """Raised when the guest calls ``proc_exit``."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


def make_engine(*, fuel: bool, parallel: bool = False, portable: bool = False) -> wasmtime.Engine:
    """Create an engine. Any change to its settings must be reflected in ``describe_settings``.

    With ``portable``, its artifacts are slower but run on every CPU of this architecture, such as a VM's.
    """
    config = wasmtime.Config()
    config.epoch_interruption = True
    config.consume_fuel = fuel
    config.max_wasm_stack = MAX_WASM_STACK_BYTES
    # The store's memory limit does not cover shared memories, and at best applies to the GC heap separately.
    config.shared_memory = False
    config.wasm_gc = False
    config.wasm_threads = True  # for atomic instructions, which also work on unshared memory
    config.parallel_compilation = parallel
    if portable:
        config.target = f"{platform.machine()}-unknown-linux-gnu"
    return wasmtime.Engine(config)


class Imports:
    """The functions that modules can import: WASI preview 1 and ``blixard.tell``. Components get WASI 0.2.

    Wasmtime's ``proc_exit`` is replaced, because it rejects exit codes of 126 and above.
    """

    def __init__(self, engine: wasmtime.Engine) -> None:
        self.on_report: Callable[[bytes], None] = lambda _: None
        """Receives each line that the guest passes to ``blixard.tell``, with a trailing newline."""
        self._engine = engine
        self.linker = wasmtime.Linker(engine)
        self.linker.define_wasi()
        self.linker.allow_shadowing = True
        self.linker.define_func(_WASI, "proc_exit", wasmtime.FuncType([_I32()], []), _exit_guest)
        tell = wasmtime.FuncType([_I32(), _I32()], [])
        self.linker.define_func("blixard", "tell", tell, self._send_report_line, access_caller=True)

    @functools.cached_property
    def component_linker(self) -> wasmtime.component.Linker:
        """The linker for components. It is created on first use, so that forks for modules do not copy it."""
        linker = wasmtime.component.Linker(self._engine)
        linker.add_wasip2()
        return linker

    def _send_report_line(self, caller: wasmtime.Caller, start: int, length: int) -> None:
        """Forward ``length`` bytes of the guest's memory as a single line."""
        memory = caller.get("memory")
        begin, size = start & 0xFFFFFFFF, length & 0xFFFFFFFF
        if not isinstance(memory, wasmtime.Memory) or begin + size > memory.data_len(caller):
            raise wasmtime.WasmtimeError("blixard.tell: the range is outside the module's exported memory")
        line = memory.read(caller, begin, begin + min(size, MAX_REPORT_LINE_BYTES + 1))
        self.on_report(bytes(line).replace(b"\n", b" ") + b"\n")


def _exit_guest(code: int) -> None:
    raise _GuestExit(code)


class ModuleRunner:
    """Runs modules sequentially. ``write`` receives up to ``max_output_bytes`` of output, ``tell`` each report line.

    If this process's stdout is a pipe, ``stdout`` is its read end. That stream is then passed to ``write`` only when
    ``stream_output`` is called or the guest writes to stderr, and the rest goes in the report. Without a pipe,
    ``write`` receives all output immediately, but each chunk costs several thread switches.

    ``interrupt``, ``has_finished`` and ``stream_output`` are thread-safe; all other methods must be called from one
    thread.
    """

    def __init__(
        self,
        engine: wasmtime.Engine,
        imports: Imports,
        write: Callable[[bool, bytes], None],
        tell: Callable[[bytes], None],
        stdout: int | None = None,
    ) -> None:
        self._engine = engine
        self._imports = imports
        imports.on_report = tell
        self._output = _Output(write, stdout)
        self._loaded: OrderedDict[str, Program] = OrderedDict()
        self._lock = _thread.allocate_lock()
        self._current = 0
        self._ended = 0
        self._stop = 0

    def load(self, request: RunRequest) -> Program:
        """Load a compiled module, ready to instantiate. Raises ``WasmtimeError`` if the artifact is unreadable."""
        key = request.key
        if (found := self._loaded.get(key)) is not None:
            self._loaded.move_to_end(key)
            return found
        made: Program
        if request.component is None:
            module = wasmtime.Module.deserialize_file(self._engine, request.artefact)
            made = self._imports.linker.instantiate_pre(module)
        else:
            made = wasmtime.component.Component.deserialize_file(self._engine, request.artefact)
        self._loaded[key] = made
        if len(self._loaded) > MAX_LOADED_MODULES:
            self._loaded.popitem(last=False)
        return made

    def interrupt(self, number: int) -> None:
        """Stop run ``number`` at its next loop iteration or call, if it is the current or the next run."""
        with self._lock:
            self._stop = max(self._stop, number)
            if self._current == number:
                self._engine.increment_epoch()

    def has_finished(self, number: int) -> bool:
        return number <= self._ended

    def stream_output(self) -> None:
        """Forward what the guest has written to stdout so far."""
        self._output.stream_output()

    def run(self, request: RunRequest, started: Callable[[], None]) -> RunReport:
        try:
            module = self.load(request)
        except wasmtime.WasmtimeError as error:
            return _rejection_report("ArtefactUnusable", str(error))
        self._output.begin(request.max_output_bytes)
        report = self._run_instance(request, module, started)
        self._ended = request.number
        last = self._output.end()
        written = self._output.written
        return msgspec.structs.replace(report, last_stdout=last, output_bytes=written) if written else report

    def _run_instance(self, request: RunRequest, module: Program, started: Callable[[], None]) -> RunReport:
        store = self._open_store(request)
        try:
            try:
                store.set_wasi(_configure_wasi(request, self._output))
            except (wasmtime.WasmtimeError, UnicodeError) as error:
                return _rejection_report("WasiSetup", str(error))
            if not self._begin(request.number):
                return RunReport(ending=ModuleEnding.INTERRUPTED)
            started()
            try:
                if isinstance(module, wasmtime.InstancePre):
                    return _call(store, module, request)
                assert request.component is not None
                return _run_component(store, self._imports.component_linker, module, request.component)
            finally:
                self._end()
        finally:
            store.close()

    def _open_store(self, request: RunRequest) -> wasmtime.Store:
        store = wasmtime.Store(self._engine)
        # Wasmtime applies the limit to each memory separately, so the number of memories is limited too.
        if request.component is None:
            memories = request.module_memories
            store.set_limits(request.memory_bytes // memories, MAX_TABLE_ELEMENTS, 1, MAX_TABLES, memories)
        else:
            store.set_limits(
                memory_size=request.memory_bytes // request.component.memories,
                table_elements=MAX_TABLE_ELEMENTS // COMPONENT_TABLE_FACTOR,
                instances=MAX_COMPONENT_INSTANCES,
                tables=MAX_TABLES * COMPONENT_TABLE_FACTOR,
                memories=request.component.memories,
            )
        store.set_epoch_deadline(1)
        if request.fuel is not None:
            store.set_fuel(request.fuel)
        return store

    def _begin(self, number: int) -> bool:
        with self._lock:
            self._current = number
            return self._stop != number

    def _end(self) -> None:
        with self._lock:
            self._current = 0


class _Output:
    """Forwards a guest's output up to its limit and silently drops the rest."""

    def __init__(self, write: Callable[[bool, bytes], None], pipe: int | None) -> None:
        self._write = write
        self._pipe = pipe
        self._lock = _thread.allocate_lock()
        """Held from reading output until it is forwarded, to preserve its order."""
        self._left = 0
        self.written = 0

    def begin(self, cap: int) -> None:
        self._left = cap
        self.written = 0

    def connect(self, wasi: wasmtime.WasiConfig) -> None:
        if self._pipe is None:
            wasi.stdout_custom = self._on_stdout
        else:
            wasi.inherit_stdout()
        wasi.stderr_custom = self._on_stderr

    def stream_output(self) -> None:
        with self._lock:
            self._forward(False, self._read())

    def end(self) -> bytes:
        """Return the remaining stdout."""
        with self._lock:
            return self._apply_limit(self._read())

    def _on_stdout(self, data: bytes) -> None:
        self._forward(False, data)

    def _on_stderr(self, data: bytes) -> None:
        with self._lock:
            self._forward(False, self._read())
            self._forward(True, data)

    def _read(self) -> bytes:
        if self._pipe is None:
            return b""
        try:
            return os.read(self._pipe, _PIPE_BYTES)
        except BlockingIOError:
            return b""

    def _forward(self, is_error: bool, data: bytes) -> None:
        if kept := self._apply_limit(data):
            self._write(is_error, kept)

    def _apply_limit(self, data: bytes) -> bytes:
        self.written += len(data)
        kept = data[: self._left]
        self._left -= len(kept)
        return kept


def _configure_wasi(request: RunRequest, output: _Output) -> wasmtime.WasiConfig:
    wasi = wasmtime.WasiConfig()
    wasi.argv = request.argv
    wasi.env = request.environment
    output.connect(wasi)
    if request.stdin:
        wasi.inherit_stdin()
    for preopen in request.preopens:
        wasi.preopen_dir(preopen.host, preopen.guest, preopen.writable)
    return wasi


def _call(store: wasmtime.Store, module: wasmtime.InstancePre, request: RunRequest) -> RunReport:
    instance: wasmtime.Instance | None = None
    try:
        instance = module.instantiate(store)
        values = _call_entry_point(store, instance, request)
    except _GuestExit as exited:
        return RunReport(
            ending=ModuleEnding.EXITED,
            exit_code=exited.code & 0xFFFFFFFF,
            memory_bytes=_get_memory_size(store, instance),
        )
    except wasmtime.Trap as trap:
        return _report_trap(trap.message, trap.trap_code, _get_memory_size(store, instance))
    except wasmtime.WasmtimeError as error:
        if instance is None:
            return _report_instantiation_error(str(error))
        # A failed host call, such as one with an out-of-bounds pointer, stops the guest like a trap.
        return _report_trap(str(error), None, _get_memory_size(store, instance))
    return RunReport(ending=ModuleEnding.RETURNED, values=values, memory_bytes=_get_memory_size(store, instance))


def _call_entry_point(
    store: wasmtime.Store, instance: wasmtime.Instance, request: RunRequest
) -> tuple[int | float, ...]:
    exports = instance.exports(store)
    if request.function is None:
        _get_exported_function(exports, "_start")(store)
        return ()
    if "_initialize" in exports:
        _get_exported_function(exports, "_initialize")(store)
    returned = _get_exported_function(exports, request.function)(store, *request.values)
    if returned is None:
        return ()
    return tuple(returned) if isinstance(returned, list) else (returned,)


def _get_exported_function(exports: Mapping[str, AsExtern], name: str) -> wasmtime.Func:
    found = exports[name]
    if not isinstance(found, wasmtime.Func):
        raise wasmtime.WasmtimeError(f"the export {name!r} is not a function")
    return found


def _run_component(
    store: wasmtime.Store,
    linker: wasmtime.component.Linker,
    component: wasmtime.component.Component,
    command: CommandComponent,
) -> RunReport:
    run: wasmtime.component.Func | None = None
    try:
        instance = linker.instantiate(store, component)
        run = _get_run_function(store, instance, command.interface)
        result = run(store)
    except wasmtime.ExitTrap as exited:
        return RunReport(ending=ModuleEnding.EXITED, exit_code=exited.code)
    except wasmtime.WasmtimeError as error:
        # A component's trap has no code. Only the end of its message is reliable, since the guest names its functions.
        text = str(error).rstrip()
        if text.endswith(_INTERRUPTED):
            return _report_trap(text, wasmtime.TrapCode.INTERRUPT)
        if text.endswith(_OUT_OF_FUEL):
            return _report_trap(text, wasmtime.TrapCode.OUT_OF_FUEL)
        has_run = run is not None or _extract_backtrace(text) is not None
        return _report_trap(text, None) if has_run else _report_instantiation_error(text)
    return RunReport(ending=ModuleEnding.EXITED, exit_code=0 if result.tag == "ok" else 1)


def _get_run_function(
    store: wasmtime.Store, instance: wasmtime.component.Instance, interface: str
) -> wasmtime.component.Func:
    index = instance.get_export_index(store, "run", instance.get_export_index(store, interface))
    run = None if index is None else instance.get_func(store, index)
    if run is not None:
        signature = run.type(store)
        result = signature.result
        is_plain = isinstance(result, wasmtime.component.ResultType) and result.ok is None and result.err is None
        if is_plain and not signature.params:
            return run
    raise wasmtime.WasmtimeError(f"{interface} does not have the function `run: func() -> result`")


def _get_memory_size(store: wasmtime.Store, instance: wasmtime.Instance | None) -> int:
    if instance is None:
        return 0
    memory = instance.exports(store).get("memory")
    return memory.data_len(store) if isinstance(memory, wasmtime.Memory) else 0


def _report_trap(text: str, code: wasmtime.TrapCode | None, memory: int = 0) -> RunReport:
    if code is wasmtime.TrapCode.INTERRUPT:
        return RunReport(ending=ModuleEnding.INTERRUPTED, backtrace=_extract_backtrace(text), memory_bytes=memory)
    return RunReport(
        ending=ModuleEnding.TRAPPED,
        exit_code=ABORTED_EXIT_CODE,
        error="FuelExhausted" if code is wasmtime.TrapCode.OUT_OF_FUEL else "WasmTrap",
        message=_extract_cause(text),
        backtrace=_extract_backtrace(text),
        memory_bytes=memory,
    )


def _report_instantiation_error(text: str) -> RunReport:
    return _rejection_report("MemoryLimit" if "exceeds memory limits" in text else "InstantiationFailed", text)


def _rejection_report(error: str, text: str) -> RunReport:
    return RunReport(ending=ModuleEnding.REFUSED, error=error, message=_extract_cause(text))


def _extract_cause(text: str) -> str:
    """Return the cause from a Wasmtime error message, without the backtrace."""
    found = _CAUSE.search(text)
    if not found:
        return text.strip()
    cause = " ".join(line.strip() for line in found.group(1).strip().splitlines())
    return cause if text.startswith("error while executing") else f"{text[: found.start()].strip()}: {cause}"


def _extract_backtrace(text: str) -> str | None:
    lines = text.splitlines()
    if not lines or not lines[0].startswith("error while executing"):
        return None
    end = next((n for n, line in enumerate(lines) if line.startswith("Caused by")), len(lines))
    # Drop the note about a Wasmtime environment variable, which jobs cannot set.
    kept = [line.rstrip() for line in lines[1:end] if line.strip() and not line.startswith("note: ")]
    cut = [f"    … {len(kept) - MAX_BACKTRACE_LINES} more"] if len(kept) > MAX_BACKTRACE_LINES else []
    return "\n".join(["Wasm backtrace:", *kept[:MAX_BACKTRACE_LINES], *cut])
