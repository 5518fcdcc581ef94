"""What sandboxes and images cost in virtual machines. These cases run in this process, with the tests' guest image."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sysconfig
import time
from collections.abc import Callable
from pathlib import Path
from unittest import mock

from benches.harness import Bench, check
from benches.results import Cases, Figures, format_table
from blixard import Client, Sandbox, open_client
from blixard.execution.images.pack import pack_disk
from blixard.execution.vm.agent_link import run_program
from blixard.execution.vm.lease import VmRequirements
from tests.vm.leaser import CACHE, DirectLeaser

CLONE, COPY = "a clone and one program", "copying and syncing its memory"
ROWS = {
    "Creation to first output": CLONE,
    "Resume to first output": CLONE,
    "Fork of a paused sandbox to first output": CLONE,
    "Pause": COPY,
    "Packing an image": "`cp -a`",
}
"""Each case with its baseline."""


def measure_vm_sandboxes(bench: Bench) -> str:
    variables = {"BLIXARD_VM__DIRECTORY": str(CACHE), "BLIXARD_SANDBOX__LINGER": "0"}
    data_dir = bench.new_directory()
    with mock.patch.dict(os.environ, variables), Client(lambda: open_client(data_dir=data_dir)) as client:
        results = bench.measure(_list_cases(bench, client, data_dir), turns=5, seconds=90)
    return format_table(
        ["Sandbox in a VM", "Time", "Baseline", "Ratio"],
        *(
            [
                name,
                results.value(name, "s", "s"),
                f"{other}: {results.value(other, 's', 's')}",
                results.ratio(name, other, "s"),
            ]
            for name, other in ROWS.items()
        ),
    )


def _list_cases(bench: Bench, client: Client, data_dir: Path) -> Cases:
    box, tree = Sandbox.create(isolation="maximum", client=client), sysconfig.get_path("stdlib")

    def start(create: Callable[[], Sandbox]) -> Figures:
        box.pause()
        with contextlib.ExitStack() as stack:
            return _time(lambda: _run(stack.enter_context(create())))

    def resume() -> Figures:
        box.pause()
        return _time(lambda: _run(box))

    def pause() -> Figures:
        _run(box)
        return _time(box.pause)

    def copy_memory() -> Figures:
        box.pause()
        memory = data_dir / "boxes" / box.id / "vm/memory"
        return bench.run(
            ["sh", "-c", 'cp --reflink=never "$0" "$1" && sync "$1"', memory, bench.new_directory() / "copy"]
        )[1]

    return {
        "Creation to first output": lambda: start(lambda: Sandbox.create(isolation="maximum", client=client)),
        "Resume to first output": resume,
        "Fork of a paused sandbox to first output": lambda: start(box.fork),
        CLONE: lambda: asyncio.run(_clone()),
        "Pause": pause,
        COPY: copy_memory,
        "Packing an image": lambda: _time(lambda: pack_disk(tree, str(bench.new_directory() / "disk"), is_base=True)),
        "`cp -a`": lambda: bench.run(["cp", "-a", "--reflink=never", tree, bench.new_directory()])[1],
    }


async def _clone() -> Figures:
    leaser = DirectLeaser()
    leaser.open()
    try:
        template = await leaser.template(VmRequirements(namespace="default", memory_mb=512))
        started = time.perf_counter()
        check((await run_program((await leaser.clone(template)).link, ("sh", "-c", "id -u")))[1], b"0\n")
        return {"s": time.perf_counter() - started}
    finally:
        await leaser.stop()


def _run(box: Sandbox) -> None:
    check(box.commands.run(["sh", "-c", "id -u"]).stdout, "0\n")


def _time(work: Callable[[], object]) -> Figures:
    started = time.perf_counter()
    work()
    return {"s": time.perf_counter() - started}
