"""Results, refusals and traps of Wasm calls. The tests share one backend, as the jobs of a worker do."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio

from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import ScriptPayload
from blixard.domain.requirements import Isolation
from blixard.execution.backends.contract import StopReason
from tests.integration.wasm_rig import DATA, Recorder, WasmRig
from tests.support.wasm import both, error_of, still_works, value_of

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.fixture(scope="module")
def root():
    with tempfile.TemporaryDirectory(prefix="blixard-wasm-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def rig(root):
    shared = WasmRig(root)
    await shared.backend.start()
    yield shared
    await shared.backend.stop()


@both
async def test_python_for_wasi_computes(rig: WasmRig, isolation: Isolation) -> None:
    outcome, heard = await rig.python("print(6*7)", isolation=isolation)
    assert outcome.kind is OutcomeKind.COMPLETED, heard.data()
    assert heard.text == "42\n"


@pytest.mark.parametrize("code", [0, 1, 125, 126, 200, 255, 256, -1])
async def test_every_exit_code_is_passed_on(rig: WasmRig, code: int) -> None:
    outcome = await rig.call("hostile.wat", "exit", code)
    assert outcome.kind is (OutcomeKind.COMPLETED if code == 0 else OutcomeKind.FAILED)
    assert outcome.exit_code == {256: 1, -1: 255}.get(code, code)


@pytest.mark.parametrize(
    ("function", "values", "expected"),
    [
        ("add", [2, 3], 5),
        ("add", [2**31 - 1, 1], -(2**31)),
        ("add", [2**32 - 1, 1], 0),
        ("add64", [2**63 - 1, 0], 2**63 - 1),
        ("add64", [2**64 - 1, 2], 1),
        ("half", [3], 1.5),
        ("half", ["Infinity"], "Infinity"),
        ("divide", [0.0, 0.0], "NaN"),
        ("divide", [-1, 0], "-Infinity"),
        ("single", [0.5], 0.5),
        ("swap", [1, 2.5], [2.5, 1]),
        ("nothing", [], None),
        ("ready", [], 7),
    ],
)
async def test_an_exported_function_returns_its_values(
    rig: WasmRig, function: str, values: list[object], expected: object
) -> None:
    assert value_of(await rig.call("functions.wat", function, *values)) == expected


@pytest.mark.parametrize(
    ("function", "values", "kind", "words"),
    [
        ("add", [1], "InvalidArguments", "takes 2 arguments; 1 were given"),
        ("add", [1, 2, 3], "InvalidArguments", "3 were given"),
        ("add", [1, 2.5], "InvalidArguments", "argument 2 of add(i32, i32) -> (i32) is 2.5, which is not a valid i32"),
        ("add", [1, 2**32], "InvalidArguments", "not a valid i32"),
        ("add", [1, True], "InvalidArguments", "not a valid i32"),
        ("add", [1, "2"], "InvalidArguments", "not a valid i32"),
        ("add64", [1, 2**64], "InvalidArguments", "not a valid i64"),
        ("single", [1e39], "InvalidArguments", "not a valid f32"),
        ("half", ["half"], "InvalidArguments", "not a valid f64"),
        ("half", [None], "InvalidArguments", "not a valid f64"),
        ("missing", [], "FunctionNotFound", "exports no function 'missing'"),
        ("memory", [], "FunctionNotFound", "exports no function 'memory'"),
        ("reference", [1], "UnsupportedSignature", "cannot be represented in JSON"),
    ],
)
async def test_a_call_that_cannot_be_made_says_why(
    rig: WasmRig, function: str, values: list[object], kind: str, words: str
) -> None:
    outcome = await rig.call("functions.wat", function, *values)
    assert outcome.kind is OutcomeKind.FAILED
    assert error_of(outcome).type == kind
    assert words in error_of(outcome).message
    assert not error_of(outcome).retryable


@pytest.mark.parametrize("raw", [b"", b"{}", b"[1", b"3", b'[["nested"]]', b'["a\\u0000b"]'])
async def test_arguments_of_a_command_must_be_strings(rig: WasmRig, raw: bytes) -> None:
    outcome = await rig.execute(rig.execution(rig.module("hello.wat"), raw=raw))
    assert error_of(outcome).type == "InvalidArguments"


async def test_a_module_without_start_is_no_command(rig: WasmRig) -> None:
    outcome = await rig.execute(rig.execution(rig.module("functions.wat")))
    assert error_of(outcome).type == "NotACommand"
    assert "add" in (error_of(outcome).hint or "")


# --- modules that cannot run

COMPONENT = b"\0asm\x0d\0\x01\0"


@pytest.mark.parametrize(
    ("source", "kind", "words"),
    [
        (b"", "InvalidModule", "not a WebAssembly module"),
        (b"\0as", "InvalidModule", "not a WebAssembly module"),
        (b"#!/bin/sh\necho hello\n", "InvalidModule", "not a WebAssembly module"),
        (b"\0asm\x02\0\0\0", "InvalidModule", "unknown WebAssembly version"),
        (COMPONENT, "InvalidModule", "component"),
        (b"\0asm\x01\0\0\0\x01\x05", "InvalidModule", "offset"),
        (b"\0asm\x01\0\0\0" + b"\xff" * 4096, "InvalidModule", "not a valid"),
        ('(module (import "env" "foo" (func)))', "MissingImport", "env::foo"),
        ('(module (import "wasi_snapshot_preview1" "fd_write" (func)))', "MissingImport", "fd_write"),
        ('(module (import "wasi_unstable" "fd_write" (func)))', "MissingImport", "wasi_unstable"),
        ('(module (import "env" "memory" (memory 1)))', "MissingImport", "env::memory"),
        (f"(module {'(memory 1)' * 17})", "InvalidModule", "17 memories"),
        ("(module (type (struct)))", "InvalidModule", "not supported: garbage collection"),
        ('(module (memory 60000) (func (export "_start")))', "MemoryLimit", "memory"),
        ("(module (memory 1 1 shared))", "InvalidModule", "threads"),
    ],
)
async def test_what_is_no_runnable_module_is_refused_with_its_reason(
    rig: WasmRig, source: str | bytes, kind: str, words: str
) -> None:
    outcome = await rig.execute(rig.execution(rig.module(source)))
    assert outcome.kind is OutcomeKind.FAILED
    assert error_of(outcome).type == kind, outcome
    assert words in error_of(outcome).message, outcome
    assert outcome.started_at is None or kind in {"InstantiationFailed", "MemoryLimit"}
    await still_works(rig)


async def test_a_command_may_export_a_function_of_vectors(rig: WasmRig) -> None:
    source = '(module (func (export "_start")) (func (export "sum") (param v128)))'
    outcome = await rig.execute(rig.execution(rig.module(source)))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome


async def test_webassembly_text_is_named_as_such(rig: WasmRig) -> None:
    outcome = await rig.execute(rig.execution(DATA / "hello.wat"))
    assert error_of(outcome).type == "InvalidModule"


async def test_a_module_that_is_not_there_is_an_outcome(rig: WasmRig) -> None:
    outcome = await rig.execute(rig.execution(rig.root / "none.wasm"))
    assert error_of(outcome).type == "ModuleMissing"


async def test_another_runtime_s_payload_is_refused(rig: WasmRig) -> None:
    execution = rig.execution(rig.module("hello.wat"))
    spec = msgspec.structs.replace(execution.spec, payload=ScriptPayload(path="a.py", bundle="b"))
    outcome = await rig.execute(msgspec.structs.replace(execution, spec=spec))
    assert error_of(outcome).type == "NotSupportedHere"


async def test_isolation_maximum_is_never_quietly_less(rig: WasmRig) -> None:
    outcome = await rig.execute(rig.execution(rig.module("hello.wat"), isolation=Isolation.MAXIMUM))
    assert error_of(outcome).type == "NotSupportedHere"


# --- traps and interrupts


@both
@pytest.mark.parametrize(
    ("function", "words"),
    [
        ("unreachable", "unreachable"),
        ("read_outside", "out of bounds memory access"),
        ("call_null", "uninitialized element"),
        ("recurse", "call stack exhausted"),
    ],
)
async def test_a_trap_is_told_with_its_backtrace(rig: WasmRig, isolation: Isolation, function: str, words: str) -> None:
    values = [1] if function == "recurse" else []
    outcome = await rig.call("hostile.wat", function, *values, isolation=isolation)
    assert (outcome.kind, outcome.exit_code) == (OutcomeKind.FAILED, 134)
    error = error_of(outcome)
    assert error.type == "WasmTrap"
    assert words in error.message
    assert "Wasm backtrace" in (error.traceback or "")
    assert "WASMTIME" not in (error.traceback or "")
    assert len(error.traceback or "") < 8192
    await still_works(rig)


async def test_a_host_call_with_pointers_outside_the_memory_harms_nobody(rig: WasmRig) -> None:
    outcome = await rig.call("hostile.wat", "host_call_outside")
    assert outcome.kind in {OutcomeKind.FAILED, OutcomeKind.COMPLETED}
    if outcome.kind is OutcomeKind.COMPLETED:
        assert value_of(outcome) == 21  # errno "fault"
    await still_works(rig)


@both
@pytest.mark.parametrize("function", ["spin", "sleep"])
@pytest.mark.parametrize(
    ("reason", "kind"), [(StopReason.CANCEL, OutcomeKind.CANCELLED), (StopReason.KILL, OutcomeKind.LOST)]
)
async def test_an_endless_guest_is_ended_when_asked(
    rig: WasmRig, isolation: Isolation, function: str, reason: StopReason, kind: OutcomeKind
) -> None:
    observer = Recorder()
    execution = rig.execution(rig.module("hostile.wat"), function=function, isolation=isolation)
    task = asyncio.create_task(rig.execute(execution, observer))
    await observer.wait_started()
    rig.backend.interrupt(execution.ref, StopReason.RELEASE)  # what runs goes on
    rig.backend.interrupt(execution.ref, reason)
    assert (await task).kind is kind
    await still_works(rig)
