"""What can go wrong with a hypervisor, and what is left of it."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import resource
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec
import psutil
import pytest
import uvloop

from blixard.cli import checks
from blixard.cli.invocation import Invocation
from blixard.errors import MachineLost, NotFound, NotSupportedHere, StoreFull
from blixard.execution.backends import linux
from blixard.execution.backends.vm_disks import VmDisks
from blixard.execution.vm.hypervisor import accelerator as probing
from blixard.execution.vm.hypervisor import base, qemu, qemu_machine, trimming
from blixard.execution.vm.hypervisor.base import BaseHypervisor
from blixard.execution.vm.hypervisor.confinement import NOBODY, QEMU, SOCKETS, Confinement
from blixard.execution.vm.hypervisor.contract import Accelerator, Machine
from blixard.execution.vm.hypervisor.firecracker_machine import CLONE_FILE_BYTES
from blixard.execution.vm.hypervisor.guest_memory import CHUNK, Descriptors
from blixard.execution.vm.hypervisor.machine import ConfinedMachine
from blixard.execution.vm.hypervisor.orphans import LOCK
from blixard.execution.vm.hypervisor.qemu import QemuHypervisor
from blixard.execution.vm.hypervisor.saved import MEMORY, STATE, write_template
from blixard.system.locks import is_free
from tests.conformance.hypervisor.rig import MEMORY_MB, REAL_RIGS, Machines, RealRig, real_rig
from tests.conformance.hypervisor.shell_guest import SECONDS, Shell, ready, run
from tests.release import cells
from tests.tiers import OUTER_GUEST_MARKER
from tests.vm.leaser import share_finding
from tests.waiting import until_async

pytestmark = pytest.mark.timeout(300)
CYCLES = [6] if OUTER_GUEST_MARKER.exists() else [6, 24]
only_qemu = pytest.mark.parametrize("rig", ["qemu"], indirect=True)
"""For what is specific to QEMU, or is shared by both hypervisors and too slow to repeat under nested emulation."""
once_per_hypervisor = pytest.mark.parametrize("rig", [REAL_RIGS[0], REAL_RIGS[2]], indirect=True)
"""For slow tests whose result does not depend on QEMU's accelerator."""


@pytest.fixture(params=REAL_RIGS)
def rig(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> RealRig:
    return real_rig(request.param, tmp_path_factory.getbasetemp())


@pytest.fixture
async def machines(rig: RealRig, tmp_path: Path) -> AsyncIterator[Machines]:
    made = Machines(rig.hypervisor(tmp_path), rig, tmp_path)
    yield made
    await made.end()


def pid_of(machine: Machine) -> int:
    assert isinstance(machine, ConfinedMachine)
    assert machine._child is not None
    return machine._child


async def ended(machine: Machine) -> str:
    async with asyncio.timeout(SECONDS):
        return await machine.wait()


# Ends that nobody asked for


async def test_a_killed_machine_is_lost_with_its_cause(machines: Machines) -> None:
    machine = await machines.clone()
    async with Shell(machine) as shell:
        await shell.send("sleep 1000")
        os.kill(pid_of(machine), signal.SIGKILL)
        with pytest.raises((EOFError, ConnectionError)):
            await shell.read_line()
    assert (await ended(machine)).startswith("killed by signal 9")
    with pytest.raises(MachineLost, match="killed by signal 9"):
        await machine.pause()


async def test_what_is_waited_for_when_the_machine_dies_is_lost_with_the_cause(machines: Machines) -> None:
    machine = await machines.clone()
    os.kill(pid_of(machine), signal.SIGSTOP)
    waiting = asyncio.ensure_future(machine.pause())
    done, _ = await asyncio.wait({waiting}, timeout=0.2)
    assert not done
    os.kill(pid_of(machine), signal.SIGKILL)
    with pytest.raises(MachineLost, match="killed by signal 9"):
        await waiting


async def test_a_panic_of_the_guests_kernel_is_the_cause(machines: Machines) -> None:
    machine = await machines.clone()
    async with Shell(machine) as shell:
        await shell.send("echo c >/proc/sysrq-trigger")
    assert await ended(machine) == "kernel panic: sysrq triggered crash"
    assert "Kernel panic" in machine.console


@pytest.mark.release
@only_qemu
async def test_boot_with_late_timer_interrupts(rig, tmp_path):
    share_finding(tmp_path)
    hypervisor = QemuHypervisor(tmp_path, kernel_arguments="loglevel=7")
    (tmp_path / "vm").mkdir()
    machine = await hypervisor.boot("vm", rig.shape, tmp_path / "vm")
    try:
        # QEMU's main thread delivers the interrupts. Let the virtual CPU starve it, as a busy host does.
        for thread in psutil.Process(pid_of(machine)).threads():
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(thread.id, {min(os.sched_getaffinity(0))})
        os.sched_setscheduler(pid_of(machine), os.SCHED_IDLE, os.sched_param(0))
        await until_async(lambda: re.search("smpboot: CPU0|Kernel panic", machine.console), patience=240)
        assert "Kernel panic" not in machine.console
    finally:
        await machine.destroy()


async def test_a_stopped_machine_can_be_destroyed(machines: Machines) -> None:
    machine = await machines.clone()
    os.kill(pid_of(machine), signal.SIGSTOP)
    async with asyncio.timeout(SECONDS):
        await machine.destroy()
    assert await machine.wait() == "destroyed"


@only_qemu
async def test_a_guest_that_floods_its_console_is_heard_in_part(machines: Machines) -> None:
    machine = await machines.clone()
    await run(machine, "yes flood | head -c 200000 >/dev/ttyS0; echo the end >/dev/ttyS0")
    async with asyncio.timeout(SECONDS):
        while "the end" not in machine.console:  # noqa: ASYNC110  no event tells what a guest has printed
            await asyncio.sleep(0.05)
    assert len(machine.console) < 40_000


PROGRAM = """
import asyncio, pkgutil, sys
from pathlib import Path
import msgspec
from blixard.execution.vm.hypervisor.contract import MachineShape, Template
async def main():
    here, place = Path(sys.argv[1]), Path(sys.argv[2])
    shape = msgspec.json.decode(sys.argv[3], type=MachineShape, dec_hook=lambda kind, text: kind(text))
    hypervisor = pkgutil.resolve_name(sys.argv[4])(here, kernel_arguments=sys.argv[5])
    template = hypervisor.find_template(shape, here / "templates")
    machine = await hypervisor.clone("vm-1", template, place)
    print(machine._child, flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


async def test_machines_end_with_their_manager(machines: Machines, rig: RealRig, tmp_path: Path) -> None:
    await machines.template()
    (tmp_path / "vm-1").mkdir()
    shape = msgspec.json.encode(rig.shape, enc_hook=str)
    words = [sys.executable, "-c", PROGRAM, str(rig.templates.parent), str(tmp_path / "vm-1"), shape.decode()]
    words += [f"{rig.kind.__module__}:{rig.kind.__name__}", rig.kernel_arguments]
    await asyncio.to_thread(kill_manager, words, tmp_path / "vm-1" / LOCK)
    assert machines.hypervisor.kill_orphans(tmp_path) == 0


def kill_manager(words: list[str], lock: Path) -> None:
    with subprocess.Popen(words, stdout=subprocess.PIPE) as manager:
        assert manager.stdout is not None
        handle = linux.pidfd_open(int(manager.stdout.readline()))
        assert not is_free(lock)
        manager.kill()
        assert select.select([handle], [], [], SECONDS)[0], "the hypervisor lives on without its manager"
        os.close(handle)
    assert is_free(lock)


@pytest.mark.parametrize("cycles", cells(CYCLES, ci=[6]))
async def test_machines_that_are_cloned_and_killed_leave_nothing(machines: Machines, cycles: int) -> None:
    template = await machines.template()
    await (await machines.clone(template)).destroy()
    descriptors, processes = count_descriptors(), processes_below(os.getpid())
    killed = 0
    for number in range(cycles):
        machine = await machines.clone(template)
        if number % 3 == 0:
            assert await run(machine, "echo $origin") == "template"
        if number % 2:
            os.kill(pid_of(machine), signal.SIGKILL)
            assert (await ended(machine)).startswith("killed by signal 9")
            killed += 1
        await machine.destroy()
    assert killed == cycles // 2
    assert processes_below(os.getpid()) <= processes
    assert count_descriptors() <= descriptors
    assert list(machines.directory.iterdir()) == []


def count_descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def processes_below(pid: int) -> int:
    try:
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except FileNotFoundError:
        return 0
    return len(children) + sum(processes_below(int(child)) for child in children)


async def test_a_start_that_is_given_up_leaves_nothing(machines: Machines) -> None:
    template = await machines.template()
    processes = processes_below(os.getpid())
    given_up = 0
    for share in range(1, 9):
        name, place = machines.place()
        start = asyncio.ensure_future(machines.hypervisor.clone(name, template, place))
        await asyncio.wait({start}, timeout=share * 0.02)
        start.cancel()
        try:
            await (await start).destroy()
        except asyncio.CancelledError:
            given_up += 1
        assert not place.exists() or not any(place.iterdir())  # A start that had not begun leaves it to the caller.
    assert given_up, "none was still starting: the test must give up sooner"
    assert processes_below(os.getpid()) <= processes


# Templates


def flip(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)
        file.seek(offset)
        file.write(bytes([byte[0] ^ 1]))


DAMAGES: dict[str, Callable[[Path], object]] = {
    "memory": lambda path: flip(path / MEMORY, 20 * CHUNK),
    "state": lambda path: (path / STATE).write_bytes(b"short"),
}


@pytest.mark.parametrize("damage", DAMAGES)
@only_qemu
async def test_a_corrupt_template_is_refused_and_removed(
    damage: str, machines: Machines, rig: RealRig, tmp_path: Path
) -> None:
    whole = await machines.template()
    shutil.copytree(rig.templates, tmp_path / "templates")
    template = msgspec.structs.replace(whole, directory=tmp_path / "templates" / whole.key)
    other = rig.hypervisor(tmp_path)
    DAMAGES[damage](template.directory)
    name, place = machines.place()
    with pytest.raises(NotFound, match="corrupt"):
        await other.clone(name, template, place)
    assert not template.directory.exists()
    assert other.find_template(rig.shape, tmp_path / "templates") is None


@once_per_hypervisor
async def test_a_state_that_qemu_refuses_is_told_with_its_words(machines: Machines, tmp_path: Path) -> None:
    whole = await machines.template()
    assert isinstance(machines.hypervisor, BaseHypervisor)
    attached = machines.hypervisor._opened.attach(whole.directory)
    assert attached is not None
    write_template(tmp_path / "wrong", attached[0], b"no state of any machine")
    os.close(attached[0])
    name, place = machines.place()
    with pytest.raises(
        MachineLost, match=r"QEMU failed: .*migration|Firecracker refused PUT /snapshot/load: .*snapshot"
    ):
        await machines.hypervisor.clone(name, msgspec.structs.replace(whole, directory=tmp_path / "wrong"), place)
    assert not place.exists()


FULL = """
import asyncio, sys
from pathlib import Path
import msgspec
from blixard.errors import StoreFull
from blixard.execution.vm.hypervisor.contract import MachineShape
from blixard.execution.vm.hypervisor.qemu import QemuHypervisor
async def main():
    here, place, small = map(Path, sys.argv[1:4])
    shape = msgspec.json.decode(sys.argv[4], type=MachineShape, dec_hook=lambda kind, text: kind(text))
    machine = await QemuHypervisor(here).boot("vm-1", shape, place)
    try:
        await QemuHypervisor(here).save(machine, small / "template")
    except StoreFull as error:
        print(error, list(small.iterdir()), place.exists(), await machine.wait())
asyncio.run(main())
"""


@only_qemu
async def test_a_disk_that_is_full_fails_the_save_and_leaves_nothing(rig: RealRig, tmp_path: Path) -> None:
    small, place = tmp_path / "small", tmp_path / "vm-1"
    small.mkdir()
    place.mkdir()
    script = 'mount -t tmpfs -o size=100k none "$1" && exec "$2" -c "$3" "$4" "$5" "$1" "$6"'
    words = ["unshare", "--mount", "sh", "-c", script, "sh", str(small), sys.executable, FULL]
    words += [str(rig.templates.parent), str(place), msgspec.json.encode(rig.shape, enc_hook=str).decode()]
    done = await asyncio.to_thread(subprocess.run, words, capture_output=True, text=True, timeout=SECONDS, check=True)
    assert done.stdout.startswith("the disk is full")
    assert done.stdout.endswith(" [] False destroyed\n")
    assert StoreFull.code == "store_full"


# Hosts that lack something


@only_qemu
def test_a_host_without_qemu_says_what_to_install(rig: RealRig, tmp_path: Path) -> None:
    hypervisor = QemuHypervisor(tmp_path)
    hypervisor.program = msgspec.structs.replace(QEMU, executable="qemu-of-nowhere")
    info = hypervisor.info()
    assert info.accelerator is None
    assert "qemu-of-nowhere is not installed" in info.missing
    assert "apt install qemu-system-x86" in info.missing
    (tmp_path / "vm").mkdir()
    with pytest.raises(NotSupportedHere, match="qemu-of-nowhere is not installed"):
        asyncio.run(hypervisor.boot("vm-1", rig.shape, tmp_path / "vm"))


def test_doctor_clones_a_machine_and_tells_what_qemu_says(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert checks._check_hypervisor(Invocation(), tmp_path).status is not checks.Status.MISSING
    pour = qemu._stream_state
    monkeypatch.setattr(qemu, "_stream_state", lambda _, channel: pour(b"no state of any machine", channel))
    finding = checks._check_hypervisor(Invocation(), tmp_path)
    assert finding.status is checks.Status.MISSING
    assert re.search(r"cannot clone a VM: .*migration", finding.found)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["vmlinuz", "initrd", "root.ext4"])
@only_qemu
async def test_an_image_that_cannot_be_read_is_told(
    name: str, machines: Machines, rig: RealRig, tmp_path: Path
) -> None:
    image = tmp_path / "image"
    image.mkdir()
    for path in rig.shape.image.directory.iterdir():
        if path.name != name:
            (image / path.name).symlink_to(path.resolve())
    broken = msgspec.structs.replace(rig.shape.image, directory=image)
    (tmp_path / "vm").mkdir()
    with pytest.raises(NotSupportedHere, match=f"cannot be read: .*{name}"):
        await machines.hypervisor.boot("vm-1", msgspec.structs.replace(rig.shape, image=broken), tmp_path / "vm")


@only_qemu
def test_a_kernel_that_hangs_is_given_up_at_the_deadline(rig: RealRig) -> None:
    before = processes_below(os.getpid())
    answer = probing.probe_boot(Confinement.find(), rig.shape.image.kernel, Accelerator.TCG, seconds=0.2)
    assert answer == "the guest kernel did not boot within 0.2 s"
    assert processes_below(os.getpid()) <= before


@only_qemu
def test_a_kernel_that_comes_up_is_believed_and_a_file_that_is_none_is_not(rig: RealRig, tmp_path: Path) -> None:
    confinement = Confinement.find()
    assert probing.probe_boot(confinement, rig.shape.image.kernel, Accelerator.TCG, seconds=SECONDS) is None
    (tmp_path / "vmlinuz").write_bytes(b"no kernel" * 1000)
    answer = probing.probe_boot(confinement, tmp_path / "vmlinuz", Accelerator.TCG, seconds=SECONDS)
    assert answer is not None
    assert probing.probe_boot(confinement, tmp_path / "none", seconds=SECONDS) is not None


@only_qemu
def test_what_was_found_out_about_kvm_is_remembered(
    rig: RealRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever it is on this host. A kernel that hangs takes a processor for as long as it is waited for."""
    monkeypatch.setattr(probing, "probe_boot", functools.partial(probing.probe_boot, seconds=3))
    first = QemuHypervisor(rig.templates.parent).info()
    assert first.accelerator is not None
    if probing.check_kvm_device() is None:
        (tmp_path / "images" / "x").mkdir(parents=True)
        (tmp_path / "images" / "x" / "vmlinuz").symlink_to(rig.shape.image.kernel.resolve())
        probed = QemuHypervisor(tmp_path).info()
        answer = probing.load_cached(tmp_path, probing.describe_host(probed.version))
        assert answer is not None
        assert answer.works is (probed.accelerator is Accelerator.KVM)
        contradiction = msgspec.structs.replace(answer, works=not answer.works, reason="as remembered")
        probing.save_cached(tmp_path, contradiction)
        assert (QemuHypervisor(tmp_path).info().accelerator is Accelerator.KVM) is contradiction.works
    else:
        assert any("KVM is not used" in note for note in first.notes)


# Confinement and memory


async def test_qemu_is_an_ordinary_user_that_sees_and_may_do_nothing(machines: Machines) -> None:
    check_confinement(pid_of(await machines.clone()), machines.hypervisor.info().accelerator)


def namespace(pid: int, kind: str) -> Path:
    return Path(f"/proc/{pid}/ns/{kind}").readlink()


def check_confinement(pid: int, accelerator: Accelerator | None) -> None:
    status = dict(
        line.split(":\t", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines() if ":\t" in line
    )
    root = Path(f"/proc/{pid}/root")
    devices = {path.name for path in root.glob("dev/*")}
    assert devices == ({"kvm"} if accelerator is Accelerator.KVM else set())
    if os.geteuid() == 0:
        assert set(status["Uid"].split()) == {str(NOBODY)}
        assert set(status["Gid"].split()) == {str(NOBODY)}
        assert status["Groups"].split() == [str((root / "dev" / name).stat().st_gid) for name in devices]
    for name in ("CapEff", "CapPrm", "CapInh", "CapBnd", "CapAmb"):
        assert int(status[name], 16) == 0, name
    assert status["NoNewPrivs"] == "1"
    assert status["Seccomp"] == "2"
    for space in ("net", "mnt", "pid", "ipc", "uts", "user"):
        assert namespace(pid, space) != namespace(os.getpid(), space), space
    libraries, program = {"usr", "lib", "lib64", "lib32", "etc"}, Path(f"/proc/{pid}/exe").readlink().parts[1]
    assert {path.name for path in root.iterdir()} <= {*libraries, program, "proc", "dev", "files", SOCKETS[1:]}
    assert {path.name for path in (root / "etc").iterdir()} <= {"ld.so.cache"}
    mounts = [line.split() for line in Path(f"/proc/{pid}/mounts").read_text().splitlines()]
    assert all("ro" in words[3].split(",") for words in mounts if words[1] not in {"/proc", "/dev/kvm", SOCKETS})
    limits = Path(f"/proc/{pid}/limits").read_text()
    assert "Max core file size        0                    0" in limits
    file_bytes = CLONE_FILE_BYTES if (root / SOCKETS[1:]).exists() else 0
    assert re.search(rf"Max file size +{file_bytes} +{file_bytes} ", limits)


@pytest.mark.parametrize("rig", REAL_RIGS[1:], indirect=True)
async def test_a_guest_does_not_see_nested_virtualization(machines: Machines) -> None:
    assert "svm" in (await asyncio.to_thread(Path("/proc/cpuinfo").read_text)).split()
    flags = set((await run(await machines.clone(), "grep ^flags /proc/cpuinfo")).split())
    assert flags & {"hypervisor", "svm", "vmx"} == {"hypervisor"}


async def test_without_a_network_the_guest_has_no_card(machines: Machines) -> None:
    assert await run(await machines.clone(), "ls /sys/class/net") == "lo"


@only_qemu
async def test_a_granted_network_gives_the_guest_a_card(machines: Machines, rig: RealRig) -> None:
    name, place = machines.place()
    machine = await machines.hypervisor.boot(name, msgspec.structs.replace(rig.shape, network=True), place)
    try:
        await ready(machine)
        assert "eth0" in (await run(machine, "ls /sys/class/net")).split()
        pid = pid_of(machine)
        assert namespace(pid, "net") == namespace(os.getpid(), "net")
    finally:
        await machine.destroy()


@once_per_hypervisor
async def test_clones_that_share_no_memory_have_files_of_their_own(
    machines: Machines, rig: RealRig, tmp_path: Path
) -> None:
    template = await machines.template()
    (tmp_path / "alone").mkdir()
    alone = Machines(rig.hypervisor(tmp_path, share_memory=False), rig, tmp_path / "alone")
    try:
        clones = [await alone.clone(template) for _ in range(2)]
        assert [await run(clone, "echo $origin") for clone in clones] == ["template", "template"]
        assert len({memory_file(clone) for clone in clones}) == 2
        if rig.can_snapshot:
            again = await alone.hypervisor.save(clones[0], tmp_path / "templates" / "again")
            assert await run(await alone.clone(again), "echo $origin") == "template"
    finally:
        await alone.end()
    shared = [await machines.clone(template) for _ in range(2)]
    assert len({memory_file(clone) for clone in shared}) == 1


@only_qemu
@pytest.mark.parametrize("share_memory", [True, pytest.param(False, marks=pytest.mark.release)])
async def test_a_snapshot_does_not_make_unused_memory_count_as_used(machines, rig, tmp_path, share_memory):
    """A service VM that seems to use all of its memory is replaced."""
    template = await machines.template()
    machines.hypervisor = rig.hypervisor(tmp_path, share_memory=share_memory)
    machine = await machines.clone(template)
    await run(machine, "mine=before")
    # Without a second VM, QEMU's own code would start to count as private when the VMs of other tests exit.
    await run(await machines.clone(template), "true")
    before = machine.private_memory()
    await machines.hypervisor.snapshot(machine, snapshot := tmp_path / "snapshot")
    copied_from_template = 0 if share_memory else (template.directory / MEMORY).stat().st_blocks * 512
    assert machine.private_memory() - before < copied_from_template + 8 * CHUNK
    assert [await run(each, "echo $mine") for each in (machine, await machines.restore(snapshot))] == 2 * ["before"]


@only_qemu
async def test_a_clone_does_not_grow_its_template(machines, tmp_path, monkeypatch):
    monkeypatch.setattr(trimming, "SLACK_BYTES", 4 * CHUNK)
    template = await machines.template()
    original = (template.directory / MEMORY).stat().st_blocks * 512
    machines.hypervisor.close()  # so that the template is loaded from that file
    machine = await machines.clone(template)
    with Descriptors() as owned:
        memory = owned.own(machines.hypervisor._opened.attach(template.directory).memory)

        def growth():
            return os.fstat(memory).st_blocks * 512 - original

        assert await run(machine, "head -c 20m /dev/zero >/dev/filler; wc -c </dev/filler") == str(20 * CHUNK)
        await until_async(lambda: growth() < 8 * CHUNK)
        await machines.hypervisor.snapshot(machine, tmp_path / "snapshot")
        assert growth() > 8 * CHUNK, "a snapshot reads all memory"
        await machine.destroy()
        assert growth() < 8 * CHUNK


@pytest.mark.parametrize("rig", REAL_RIGS[2:], indirect=True)
async def test_a_pause_that_lacks_memory_goes_to_disk(machines, rig, tmp_path):
    template = await machines.template()
    machines.hypervisor.close()
    machines.hypervisor = rig.hypervisor(tmp_path, available=2 * MEMORY_MB - 1)
    name, place = machines.place()
    machine = await machines.hypervisor.clone(name, template, place, VmDisks(memory=str(tmp_path)))
    try:
        await run(machine, "mine=answer-$((6 * 7))")
        await machines.hypervisor.suspend(machine)
    finally:
        await machine.destroy()
    assert (tmp_path / MEMORY).read_bytes().count(b"answer-42") > 0
    assert machine.saves_to_disk


def read_limits(machine):
    return Path(f"/proc/{pid_of(machine)}/limits").read_text()


@only_qemu
@pytest.mark.parametrize(
    ("size", "open_files", "space_mb"),
    [({}, 272, 4736), ({"vcpus": 32, "memory_mb": 256}, 768, 20_736), ({"network": True}, 672, 4736)],
    ids=["small", "large", "network"],
)
async def test_limits_follow_the_size_of_a_vm(size, open_files, space_mb, rig, tmp_path):
    share_finding(tmp_path)
    (tmp_path / "vm").mkdir()
    shape = msgspec.structs.replace(rig.shape, **size)
    machine = await QemuHypervisor(tmp_path, open_files=100).boot("vm", shape, tmp_path / "vm")
    try:
        limits = read_limits(machine)
        environment = psutil.Process(pid_of(machine)).environ()
    finally:
        await machine.destroy()
    for name, value in {"open files": open_files, "address space": space_mb << 20, "stack size": 8 << 20}.items():
        assert re.search(rf"Max {name} +{value} +{value} ", limits)
    assert environment["MALLOC_ARENA_MAX"] == "8"


@only_qemu
async def test_the_open_file_limit_stops_at_that_of_the_worker(rig, tmp_path):
    share_finding(tmp_path)
    (tmp_path / "vm").mkdir()
    shape = msgspec.structs.replace(rig.shape, network=True)
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    machine = await QemuHypervisor(tmp_path, open_files=hard).boot("vm", shape, tmp_path / "vm")
    try:
        assert re.search(rf"Max open files +{hard} +{hard} ", read_limits(machine))
        assert "ulimit" not in machine.console
    finally:
        await machine.destroy()


async def cancel_during(work, monkeypatch, module, name, probe):
    """Cancel ``work`` while its thread is in ``module.name``. Return what ``probe(*arguments)`` finds after that."""
    loop, found = asyncio.get_running_loop(), asyncio.Future()

    async def cancel(arguments):
        task.cancel()
        await asyncio.wait([task], timeout=1)  # The timeout is expected: the task must wait for the thread.
        found.set_result(await probe(*arguments))

    monkeypatch.setattr(module, name, lambda *args: asyncio.run_coroutine_threadsafe(cancel(args), loop).result())
    task = asyncio.create_task(work)
    with pytest.raises(asyncio.CancelledError):
        await task
    return await found


async def are_open(*arguments):
    try:
        return all(os.fstat(each) for each in arguments if isinstance(each, int))
    except OSError:
        return False


@only_qemu
async def test_a_cancelled_snapshot_resumes_the_vm_only_after_freeing_its_memory(machines, rig, tmp_path, monkeypatch):
    """A running guest could write to a chunk that was just found empty, and would lose that write."""
    template = await machines.template()
    machines.hypervisor = rig.hypervisor(tmp_path, share_memory=False)
    machine = await machines.clone(template)
    snapshot = machines.hypervisor.snapshot(machine, tmp_path / "templates" / "snapshot")
    assert not await cancel_during(
        snapshot, monkeypatch, qemu_machine, "free_zero_chunks", lambda _: machine.is_running()
    )
    assert await run(machine, "echo resumed") == "resumed"


@only_qemu
async def test_a_cancelled_save_keeps_the_memory_open_until_it_is_written(machines, tmp_path, monkeypatch):
    """Otherwise, the snapshot could get the contents of another file, with a valid checksum."""
    snapshot = machines.hypervisor.snapshot(await machines.clone(), tmp_path / "templates" / "snapshot")
    assert await cancel_during(snapshot, monkeypatch, base, "write_suspended", are_open)


@only_qemu
async def test_a_cancelled_clone_closes_its_copy_of_the_memory_after_copying(machines, rig, tmp_path, monkeypatch):
    template = await machines.template()
    machines.hypervisor = rig.hypervisor(tmp_path, share_memory=False)
    descriptors = []

    async def probe(*arguments):
        descriptors.extend(arguments)
        return await are_open(*arguments)

    assert await cancel_during(machines.clone(template), monkeypatch, base, "copy_data", probe)
    assert [await are_open(each) for each in descriptors] == [False, False]


@only_qemu
async def test_stopping_a_vm_logs_nothing_from_the_qmp_library(machines, caplog):
    with caplog.at_level("INFO"):
        await (await machines.clone()).destroy()
    assert [record.message for record in caplog.records if "qmp" in record.name] == []


def memory_file(machine: Machine) -> str:
    """Return device and inode of the file that holds the guest's memory."""
    size = MEMORY_MB << 20
    for line in Path(f"/proc/{pid_of(machine)}/maps").read_text().splitlines():
        words = line.split()
        start, end = (int(word, 16) for word in words[0].split("-"))
        if end - start == size and "memfd" in line:
            return f"{words[3]} {words[4]}"
    raise AssertionError("its memory is not mapped from a file")


ORDINARY = """
import asyncio, sys
from pathlib import Path
import msgspec
from blixard.execution.vm.hypervisor.contract import MachineShape
from blixard.execution.vm.hypervisor.qemu import QemuHypervisor
from tests.conformance.hypervisor.shell_guest import ready, run
async def main():
    here = Path(sys.argv[1])
    shape = msgspec.json.decode(sys.argv[2], type=MachineShape, dec_hook=lambda kind, text: kind(text))
    hypervisor = QemuHypervisor(here)
    (here / "a").mkdir(); (here / "b").mkdir()
    machine = await hypervisor.boot("vm-a", shape, here / "a")
    await ready(machine)
    template = await hypervisor.save(machine, here / "template")
    clone = await hypervisor.clone("vm-b", template, here / "b")
    print(await run(clone, "echo from the guest"), clone.private_memory() > 0)
    await clone.destroy()
asyncio.run(main())
"""


@only_qemu
def test_an_ordinary_user_has_machines_too(rig: RealRig) -> None:
    with tempfile.TemporaryDirectory() as place:
        for path in rig.shape.image.directory.iterdir():
            shutil.copy(path, place)
        for path in (Path(place), *Path(place).iterdir()):
            os.chown(path, 1234, 1234)
        shape = msgspec.structs.replace(
            rig.shape, image=msgspec.structs.replace(rig.shape.image, directory=Path(place))
        )
        as_user = [sys.executable, "-m", "tests.integration.ordinary_user", "1234"]
        words = [*as_user, "-c", ORDINARY, place, msgspec.json.encode(shape, enc_hook=str).decode()]
        done = subprocess.run(words, capture_output=True, text=True, timeout=SECONDS, check=False)
    assert done.stdout == "from the guest True\n", done.stderr


@only_qemu
def test_machines_run_on_uvloop_too(rig: RealRig, tmp_path: Path) -> None:
    async def live() -> str:
        machines = Machines(rig.hypervisor(tmp_path), rig, tmp_path)
        try:
            clone = await machines.clone()
            said = await run(clone, "echo $origin")
            await machines.hypervisor.snapshot(clone, tmp_path / "templates" / "fork")
            return said
        finally:
            await machines.end()

    assert uvloop.run(live()) == "template"
    assert list(tmp_path.glob("vm-*")) == []
