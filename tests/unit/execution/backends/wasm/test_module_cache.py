from __future__ import annotations

import asyncio
import os
import shutil
import traceback
import types
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from blixard.execution.backends.outcomes import AttemptRefused
from blixard.execution.backends.wasm import module_cache
from blixard.execution.backends.wasm.host import ZygoteLost
from blixard.execution.backends.wasm.messages import CompileReport, FunctionType
from blixard.execution.backends.wasm.module_cache import CompiledModule, ModuleCache

HEADER = b"\0asm\x01\0\0\0"


class Compiler:
    """Writes ``artefact of MODULE``; can be held back, and can refuse."""

    def __init__(self) -> None:
        self.runs = 0
        self.report = CompileReport(functions={"f": FunctionType((), ())})
        self.gate = asyncio.Event()
        self.gate.set()
        self.begun = asyncio.Event()
        self.padding = 0

    async def compile(self, source: int, target: int) -> CompileReport:
        self.runs += 1
        self.begun.set()
        await self.gate.wait()
        if not self.report.error:
            os.write(target, b"artefact of " + os.read(source, 1000) + b"." * self.padding)
        return self.report


@pytest.fixture
async def compiler() -> Compiler:
    return Compiler()


@pytest.fixture
async def cache(tmp_path: Path, compiler: Compiler) -> AsyncIterator[ModuleCache]:
    cache = open_cache(tmp_path, compiler)
    yield cache
    await cache.stop()


def open_cache(tmp_path: Path, compiler: Compiler, *, fuel: bool = False, max_bytes: int = 1 << 30) -> ModuleCache:
    cache = ModuleCache(tmp_path / "cache", compiler.compile, fuel=fuel, max_bytes=max_bytes)
    cache.open(tmp_path / "private")
    return cache


def write_module(tmp_path: Path, name: str = "m") -> Path:
    path = tmp_path / f"{name}.wasm"
    path.write_bytes(HEADER + name.encode())
    return path


def files(tmp_path: Path, suffix: str) -> list[Path]:
    return sorted((tmp_path / "cache").glob(f"*{suffix}"))


async def test_a_module_is_compiled_once_for_all_time(tmp_path: Path, cache: ModuleCache, compiler: Compiler) -> None:
    module = write_module(tmp_path)
    assert cache.find(module) is None
    first = await cache.get(module)
    assert first.artefact.read_bytes() == b"artefact of " + HEADER + b"m"
    assert first.functions == {"f": FunctionType((), ())}
    assert cache.find(module) == first
    assert await cache.get(module) == first
    assert await open_cache(tmp_path, compiler).get(module) == first
    assert compiler.runs == 1


async def test_deleted_cache_is_recreated(tmp_path, cache):
    module = write_module(tmp_path)
    await cache.get(module)
    shutil.rmtree(tmp_path / "cache")
    assert (await cache.get(module)).artefact.exists()


async def test_callers_at_the_same_time_share_one_compile(
    tmp_path: Path, cache: ModuleCache, compiler: Compiler
) -> None:
    compiler.gate.clear()
    module = write_module(tmp_path)
    getting = [asyncio.create_task(cache.get(module)) for _ in range(5)]
    await compiler.begun.wait()
    getting[0].cancel()
    await asyncio.wait([getting[0]])
    compiler.gate.set()
    found = await asyncio.gather(*getting[1:])
    assert compiler.runs == 1
    assert len(set(map(repr, found))) == 1


async def test_two_processes_share_one_compile(tmp_path: Path, compiler: Compiler) -> None:
    module = write_module(tmp_path)
    one, other = open_cache(tmp_path, compiler), open_cache(tmp_path, compiler)
    compiler.gate.clear()
    getting = [asyncio.create_task(one.get(module)), asyncio.create_task(other.get(module))]
    await compiler.begun.wait()
    compiler.gate.set()
    first, second = await asyncio.gather(*getting)
    assert first == second
    assert compiler.runs == 1


async def spoil_artefact(compiled: CompiledModule) -> None:
    data = bytearray(compiled.artefact.read_bytes())
    data[3] ^= 1
    compiled.artefact.write_bytes(data)


async def cut_artefact(compiled: CompiledModule) -> None:
    compiled.artefact.write_bytes(compiled.artefact.read_bytes()[:-1])


async def remove_artefact(compiled: CompiledModule) -> None:
    compiled.artefact.unlink()


async def remove_seal(compiled: CompiledModule) -> None:
    compiled.artefact.with_suffix(".json").unlink()


async def spoil_seal(compiled: CompiledModule) -> None:
    compiled.artefact.with_suffix(".json").write_bytes(b"{")


@pytest.mark.parametrize("damage", [spoil_artefact, cut_artefact, remove_artefact, remove_seal, spoil_seal])
async def test_a_damaged_entry_is_made_again(tmp_path: Path, compiler: Compiler, damage: object) -> None:
    module = write_module(tmp_path)
    first = await open_cache(tmp_path, compiler).get(module)
    whole = first.artefact.read_bytes()
    assert callable(damage)
    await damage(first)
    again = await open_cache(tmp_path, compiler).get(module)
    assert compiler.runs == 2
    assert again.artefact.read_bytes() == whole


async def test_an_artefact_changed_under_us_is_noticed(tmp_path: Path, cache: ModuleCache, compiler: Compiler) -> None:
    module = write_module(tmp_path)
    await cut_artefact(await cache.get(module))
    assert cache.find(module) is None
    await cache.get(module)
    assert compiler.runs == 2


async def test_other_settings_make_another_entry(tmp_path: Path, cache: ModuleCache, compiler: Compiler) -> None:
    module = write_module(tmp_path)
    plain = await cache.get(module)
    metered = await open_cache(tmp_path, compiler, fuel=True).get(module)
    assert plain.key != metered.key
    assert compiler.runs == 2


async def test_the_entry_used_longest_ago_makes_room(tmp_path: Path, compiler: Compiler) -> None:
    compiler.padding = 1000
    cache = open_cache(tmp_path, compiler, max_bytes=2600)
    modules = [write_module(tmp_path, name) for name in "abc"]
    first = await cache.get(modules[0])
    second = await cache.get(modules[1])
    os.utime(first.artefact.with_suffix(".json"), (2e9, 2e9))
    third = await cache.get(modules[2])
    assert sorted(files(tmp_path, ".cwasm")) == sorted([first.artefact, third.artefact])
    assert not second.artefact.with_suffix(".json").exists()
    assert cache.find(modules[1]) is None
    await cache.get(modules[1])
    assert compiler.runs == 4


async def test_an_entry_that_another_process_removes_meanwhile_does_not_matter(
    tmp_path: Path, cache: ModuleCache
) -> None:
    (tmp_path / "cache" / "gone.cwasm").symlink_to("nowhere")  # listed, and not there when it is looked at
    assert (await cache.get(write_module(tmp_path))).artefact.exists()


async def refusal_of(cache: ModuleCache, module: Path) -> types.TracebackType | None:
    with pytest.raises(AttemptRefused) as caught:
        await cache.get(module)
    return caught.value.__traceback__


async def test_a_refusal_is_remembered_and_leaves_nothing(
    tmp_path: Path, cache: ModuleCache, compiler: Compiler
) -> None:
    compiler.report = CompileReport(error="InvalidModule", message="no", hint="try")
    module = write_module(tmp_path)
    for _ in range(3):
        with pytest.raises(AttemptRefused) as caught:
            await cache.get(module)
        assert (caught.value.error.type, caught.value.error.hint) == ("InvalidModule", "try")
    frames = [len(list(traceback.walk_tb(await refusal_of(cache, module)))) for _ in range(3)]
    assert frames[0] == frames[-1], "it keeps what every job has that it was ever told to"
    assert compiler.runs == 1
    assert files(tmp_path, ".cwasm") == files(tmp_path, ".part") == files(tmp_path, ".json") == []


async def test_a_broken_compiler_is_not_held_against_the_module(
    tmp_path: Path, cache: ModuleCache, compiler: Compiler
) -> None:
    good, compiler.report = compiler.report, CompileReport(error="CompilerLost", message="killed")
    module = write_module(tmp_path)
    with pytest.raises(ZygoteLost):
        await cache.get(module)
    compiler.report = good
    await cache.get(module)


async def test_a_module_over_the_limit_is_refused_unread(
    tmp_path: Path, cache: ModuleCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = write_module(tmp_path)
    monkeypatch.setattr(module_cache, "MAX_MODULE_BYTES", len(HEADER) + 1)
    await cache.get(module)
    longer = write_module(tmp_path, "xy")
    with pytest.raises(AttemptRefused) as caught:
        await cache.get(longer)
    assert caught.value.error.type == "ModuleTooLarge"


async def test_stop_ends_a_compile_under_way(tmp_path: Path, cache: ModuleCache, compiler: Compiler) -> None:
    compiler.gate.clear()
    getting = asyncio.create_task(cache.get(write_module(tmp_path)))
    await compiler.begun.wait()
    await cache.stop()
    await asyncio.wait([getting])
    assert getting.cancelled()
    assert files(tmp_path, ".part") == []


@pytest.mark.parametrize(("mode", "compiled"), [(0o755, 0), (0o701, 0), (0o777, 1), (0o770, 1)])
async def test_a_directory_that_others_could_enter_is_closed_and_emptied_if_they_could_write(
    tmp_path: Path, compiler: Compiler, mode: int, compiled: int
) -> None:
    """As after a copy was unpacked."""
    module = write_module(tmp_path)
    await open_cache(tmp_path, compiler).get(module)
    (tmp_path / "cache").chmod(mode)
    cache = open_cache(tmp_path, compiler)
    await cache.get(module)
    assert cache.compiled == compiled
    assert (tmp_path / "cache").stat().st_mode & 0o777 == 0o700


async def test_files_that_others_could_change_are_not_believed(tmp_path: Path, compiler: Compiler) -> None:
    module = write_module(tmp_path)
    found = await open_cache(tmp_path, compiler).get(module)
    found.artefact.chmod(0o666)
    (tmp_path / "cache").chmod(0o755)
    cache = open_cache(tmp_path, compiler)
    await cache.get(module)
    assert cache.compiled == 1


async def test_a_directory_that_cannot_be_ours_costs_the_cache_and_no_job(tmp_path: Path, compiler: Compiler) -> None:
    (tmp_path / "cache").write_text("not a directory")
    cache = open_cache(tmp_path, compiler)
    found = await cache.get(write_module(tmp_path))
    assert found.artefact.parent == tmp_path / "private"


async def test_half_written_files_of_a_crash_are_swept(tmp_path: Path, compiler: Compiler) -> None:
    open_cache(tmp_path, compiler)
    old, young = (tmp_path / "cache" / name for name in ("new-old.part", "new-young.part"))
    for path in (old, young):
        path.write_bytes(b"half")
    os.utime(old, (1e9, 1e9))
    open_cache(tmp_path, compiler)
    assert files(tmp_path, ".part") == [young]
