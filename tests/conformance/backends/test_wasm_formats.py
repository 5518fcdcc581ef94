"""WASI 0.2 components, preview 1 modules and atomics, on every backend that runs WebAssembly."""

from __future__ import annotations

import hashlib
import json

import msgspec
import pytest
import wasmtime

from blixard.domain.grants import Grants
from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import WasmPayload
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import Execution
from tests.support.preview1 import CREATE, WRITE, WasiError, build_module, run_preview1
from tests.support.wasm import command_component, error_of

from .harness import Recorder, left

pytestmark = pytest.mark.only_on("wasm-minimal", "wasm-standard", "microvm-wasm")

PAGES_PER_MIB = 16


def make_execution(rig, source, *arguments, memory_mb=None, **options):
    binary = source if isinstance(source, bytes) else bytes(wasmtime.wat2wasm(source))
    digest = hashlib.sha256(binary).hexdigest()
    path = rig.root / f"{digest}.wasm"
    path.write_bytes(binary)
    requirements = rig.requirements(memory_mb=memory_mb)
    spec = JobSpec(name="test", payload=WasmPayload(module=digest), requirements=requirements, **options)
    return Execution(ref=rig.next_ref(), spec=spec, arguments=json.dumps(arguments).encode(), blobs={digest: path})


def expect_growth(memory, mib, *, succeeds):
    """Return instructions that trap unless growing the memory has the expected result."""
    comparison = "i32.eq" if succeeds else "i32.ne"
    grown = f"(memory.grow {memory} (i32.const {mib * PAGES_PER_MIB}))"
    return f"(if ({comparison} {grown} (i32.const -1)) (then unreachable))"


@pytest.mark.guard
async def test_a_component_runs_without_sockets(rig):
    source = command_component("(call $print-argument) (i32.eqz (call $create-socket))")
    outcome, output = await rig.run(make_execution(rig, source, "héllo"))
    assert (outcome.kind, outcome.exit_code) == (OutcomeKind.COMPLETED, 0), outcome
    assert output.stdout == "héllo"


@pytest.mark.parametrize(
    ("body", "error", "code"),
    [
        ("(i32.const 1)", "ProcessExited", 1),
        ("(call $exit (i32.const 1)) (i32.const 0)", "ProcessExited", 1),
        ("unreachable", "WasmTrap", 134),
    ],
    ids=["error", "exit", "trap"],
)
async def test_a_component_fails(rig, body, error, code):
    outcome, _ = await rig.run(make_execution(rig, command_component(body)))
    assert (error_of(outcome).type, outcome.exit_code) == (error, code), outcome


async def test_an_abort_names_the_memory_limit(rig):
    source = command_component(expect_growth(0, 200, succeeds=True) + "(i32.const 0)")
    outcome, _ = await rig.run(make_execution(rig, source, memory_mb=64))
    assert "64 MiB, raise the limit with --memory" in error_of(outcome).hint


@pytest.mark.parametrize("source", ["(module (func nop nop))", "(component (core module (func nop nop)))"])
async def test_a_truncated_file_is_named(rig, source):
    outcome, _ = await rig.run(make_execution(rig, bytes(wasmtime.wat2wasm(source))[:-2]))
    assert "truncated" in error_of(outcome).hint


async def test_a_component_times_out(rig):
    outcome, _ = await rig.run(make_execution(rig, command_component("(loop (br 0)) (i32.const 0)"), timeout=0.2))
    assert outcome.kind is OutcomeKind.TIMED_OUT, outcome


@pytest.mark.every_level
@pytest.mark.parametrize("access", ["read", "write"])
async def test_a_component_writes_only_with_a_grant(rig, access):
    data = rig.root / "data"
    data.mkdir()
    data.chmod(0o777)
    grants = Grants(**{access: (str(data),)}, places={str(data): "/data"})
    outcome, _ = await rig.run(make_execution(rig, command_component("(call $make-directory)"), grants=grants))
    assert outcome.exit_code == (0 if access == "write" else 1), outcome
    assert (data / "made").is_dir() == (access == "write")


@pytest.mark.every_level
async def test_one_memory_gets_the_whole_limit(rig):
    body = expect_growth(0, 63, succeeds=True) + expect_growth(0, 1, succeeds=False) + "(i32.const 0)"
    outcome, _ = await rig.run(make_execution(rig, command_component(body), memory_mb=64))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome


@pytest.mark.every_level
@pytest.mark.parametrize("kind", ["component", "module"])
async def test_the_limit_covers_all_memories(rig, kind):
    within = expect_growth(0, 31, succeeds=True) + expect_growth(1, 31, succeeds=True)
    beyond = expect_growth(0, 2, succeeds=False) + expect_growth(1, 2, succeeds=False)
    source = command_component(f"{within} {beyond} (i32.const 0)", "(memory 1)")
    if kind == "module":
        source = f'(module (memory 1) (memory 1) (func (export "_start") {within} {beyond}))'
    outcome, _ = await rig.run(make_execution(rig, source, memory_mb=64))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome


async def test_a_second_instance_gets_no_further_memory(rig):
    instance = "(core instance $heap (instantiate $heap))"
    source = command_component("(i32.const 0)").replace(instance, f"{instance} (core instance (instantiate $heap))")
    outcome, _ = await rig.run(make_execution(rig, source))
    assert error_of(outcome).type == "InstantiationFailed", outcome
    assert "memory" in error_of(outcome).message


@pytest.mark.guard
async def test_a_module_gets_its_arguments_streams_and_grants(rig):
    given, taken, observer = rig.root / "given", rig.root / "taken", Recorder()
    for directory in (given, taken):
        directory.mkdir()
        directory.chmod(0o777)
    (given / "in.txt").write_text("input")
    grants = Grants(read=(str(given),), write=(str(taken),))
    execution = make_execution(rig, build_module(), "héllo", environment={"NAME": "value"}, grants=grants)
    execution = msgspec.structs.replace(execution, output=str(rig.root / "output"))

    def execute(stdin):
        return rig.backend.execute(msgspec.structs.replace(execution, stdin=stdin), observer)

    async with run_preview1(execute, observer) as guest:
        assert (await guest.strings("args"))[1:] == ["héllo"]
        assert [each for each in await guest.strings("environ") if not each.startswith("BLIXARD_")] == ["NAME=value"]
        text = await guest.get(guest.directories[str(given)], "in.txt")
        await guest.put(guest.directories[str(taken)], "out.txt", text.upper())
        await guest.put(guest.directories["."], "out/report", b"done")
        await guest.write(1, b"printed")
        with pytest.raises(WasiError, match="PERM"):
            await guest.open(guest.directories[str(given)], "new", CREATE, WRITE)
    assert (observer.stdout, (taken / "out.txt").read_text()) == ("printed", "INPUT")
    assert left(execution, guest.outcome) == {"report": b"done"}


async def test_a_module_uses_atomics(rig):
    source = """(module
      (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
      (memory (export "memory") 1)
      (func (export "_start")
        (drop (i32.atomic.rmw.add (i32.const 0) (i32.const 7)))
        (call $exit (i32.atomic.load (i32.const 0)))))"""
    outcome, _ = await rig.run(make_execution(rig, source))
    assert outcome.exit_code == 7, outcome


async def test_a_shared_memory_is_refused(rig):
    source = command_component("(i32.const 0)", "(memory 1 300) (memory 1 1 shared)")
    outcome, _ = await rig.run(make_execution(rig, source))
    assert error_of(outcome).type == "InvalidModule", outcome
    assert "shared memory" in error_of(outcome).message
