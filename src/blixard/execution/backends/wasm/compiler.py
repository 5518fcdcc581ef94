"""Compile an untrusted Wasm module. This runs in a child process with its own resource limits."""

from __future__ import annotations

import os

import wasmtime
import wasmtime.component

from blixard.domain.rules.limits import MIB
from blixard.execution.backends.wasm.engine import Imports, make_engine
from blixard.execution.backends.wasm.memories import list_memories
from blixard.execution.backends.wasm.messages import COMPONENT_HEADER, CommandComponent, CompileReport, FunctionType
from blixard.execution.backends.wasm.rejections import explain_rejection

MAX_EXPORTS = 10_000
"""Maximum number of exports, because every run reads them all. Real modules have far fewer."""
MAX_MEMORIES = 16
"""Maximum number of memories in a module or component, because each reserves over 4 GiB of address space."""
_RUN_INTERFACE = "wasi:cli/run@0.2."
_READ_BYTES = 4 * MIB


def compile_module(source: int, target: int, *, fuel: bool, portable: bool = False) -> CompileReport:
    """Compile the module or component in the file ``source`` and write the artifact to the file ``target``."""
    engine = make_engine(fuel=fuel, parallel=True, portable=portable)
    binary = _read_all(source)
    is_component = binary.startswith(COMPONENT_HEADER)
    try:
        compiled = wasmtime.component.Component(engine, binary) if is_component else wasmtime.Module(engine, binary)
    except wasmtime.WasmtimeError as error:
        return explain_rejection(binary, str(error))
    memories = list_memories(binary)
    if any(memory.is_shared for memory in memories) or _imports_shared_memory(compiled):
        return CompileReport(
            error="InvalidModule",
            message="the module has a shared memory, but threads are not supported",
            hint="build it without threads, for wasm32-wasip1 or wasm32-wasip2",
        )
    if len(memories) > MAX_MEMORIES:
        kind = "component" if is_component else "module"
        return CompileReport(
            error="InvalidModule",
            message=f"the {kind} has {len(memories)} memories; the limit is {MAX_MEMORIES}",
            hint="build it with fewer memories",
        )
    if isinstance(compiled, wasmtime.Module):
        report = _describe_module(engine, compiled, len(memories))
    else:
        report = _describe_component(engine, compiled, len(memories))
    if not report.error:
        _write_all(target, compiled.serialize())
    return report


def _imports_shared_memory(compiled: wasmtime.Module | wasmtime.component.Component) -> bool:
    """Return whether a module imports a shared memory, as those built for wasm32-wasip1-threads do."""
    kinds = [entry.type for entry in compiled.imports] if isinstance(compiled, wasmtime.Module) else []
    return any(isinstance(kind, wasmtime.MemoryType) and kind.is_shared for kind in kinds)


def _describe_module(engine: wasmtime.Engine, module: wasmtime.Module, memories: int) -> CompileReport:
    if (refusal := _check_imports(engine, module)) is not None:
        return refusal
    exports = module.exports
    if len(exports) > MAX_EXPORTS:
        return CompileReport(
            error="InvalidModule", message=f"the module exports {len(exports)} items; the limit is {MAX_EXPORTS}"
        )
    return CompileReport(functions=_list_functions(exports), module_memories=max(memories, 1))


def _describe_component(
    engine: wasmtime.Engine, component: wasmtime.component.Component, memories: int
) -> CompileReport:
    exports = component.type.exports(engine)
    interface = next((name for name in exports if name.startswith(_RUN_INTERFACE)), None)
    if interface is None:
        other = next((name for name in exports if name.startswith("wasi:cli/run@")), None)
        reason = f"it exports {other}, which is not supported" if other else "it does not export wasi:cli/run"
        return CompileReport(
            error="InvalidModule",
            message=f"the component is not a WASI 0.2 command, because {reason}",
            hint="build it for the world wasi:cli/command, for example with `cargo build --target wasm32-wasip2`",
        )
    if (refusal := _check_component_imports(engine, component)) is not None:
        return refusal
    return CompileReport(component=CommandComponent(interface=interface, memories=max(memories, 1)))


def _check_component_imports(engine: wasmtime.Engine, component: wasmtime.component.Component) -> CompileReport | None:
    """Wasmtime checks imports only when it instantiates. A store that allows no instances keeps code from running."""
    with wasmtime.Store(engine) as store:
        store.set_limits(instances=0)
        try:
            Imports(engine).component_linker.instantiate(store, component)
        except wasmtime.WasmtimeError as error:
            text = " ".join(str(error).split())
            if text.startswith("component imports"):
                return CompileReport(
                    error="MissingImport",
                    message=f"the component has an unsupported import: {text}",
                    hint="only the interfaces of wasi:cli/command 0.2 can be imported, which exclude wasi:http",
                )
    return None


def _check_imports(engine: wasmtime.Engine, module: wasmtime.Module) -> CompileReport | None:
    try:
        Imports(engine).linker.instantiate_pre(module)
    except wasmtime.WasmtimeError as error:
        return CompileReport(
            error="MissingImport",
            message=f"the module has an unsupported import: {' '.join(str(error).split())}",
            hint=_get_import_hint([entry.module for entry in module.imports]),
        )
    return None


def _get_import_hint(modules: list[str]) -> str:
    if "wasi_unstable" in modules:
        return "the module was built for a WASI version before preview 1; rebuild it for wasm32-wasip1"
    if any(name.startswith("wasi:") for name in modules):
        return "the module was built for WASI 0.2; make it a component with `wasm-tools component new`"
    return "only the functions of wasi_snapshot_preview1 can be imported; build it for wasm32-wasip1"


def _list_functions(exports: list[wasmtime.ExportType]) -> dict[str, FunctionType]:
    functions = {}
    for export in exports:
        kind = export.type
        if isinstance(kind, wasmtime.FuncType):
            functions[export.name] = FunctionType(
                tuple(map(_name_type, kind.params)), tuple(map(_name_type, kind.results))
            )
    return functions


def _name_type(kind: wasmtime.ValType) -> str:
    """Return a type's name. Wasmtime's ``str`` and ``==`` abort the process for a vector or a typed reference."""
    try:
        from wasmtime._bindings import wasmtime_wasm_valtype_equal
    except ImportError:  # It is private, and ordinary modules must still run with a Wasmtime that lacks it.
        return str(kind)
    for name in ("i32", "i64", "f32", "f64"):
        number = getattr(wasmtime.ValType, name)()
        if wasmtime_wasm_valtype_equal(kind.ptr(), number.ptr()):
            return name
    return "a vector or reference"


def _read_all(source: int) -> bytes:
    parts = []
    while part := os.read(source, _READ_BYTES):
        parts.append(part)
    return b"".join(parts)


def _write_all(target: int, data: bytearray) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(target, rest) :]
