"""The Firecracker driver against a stand-in: the order of its calls, errors and cleanup. tests/kvm has the real one."""

import asyncio
import json
import os
import struct
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from blixard.config.settings import Settings
from blixard.errors import MachineLost, NotFound, NotSupportedHere
from blixard.execution.backends.vm_disks import VmDisks
from blixard.execution.vm import setup
from blixard.execution.vm.hypervisor import accelerator, base, firecracker
from blixard.execution.vm.hypervisor.confinement import FIRECRACKER, LINKS, Confinement, read_version
from blixard.execution.vm.hypervisor.contract import MachineShape
from blixard.execution.vm.hypervisor.elf_kernel import find_payload, unpack_kernel
from blixard.execution.vm.hypervisor.firecracker import FirecrackerHypervisor
from blixard.execution.vm.hypervisor.firecracker_versions import recommend_version
from blixard.execution.vm.hypervisor.saved import MEMORY
from blixard.execution.vm.image.cpio import CpioEntry, write_archive
from blixard.execution.vm.image.guest_image import GuestImage
from blixard.infrastructure import ProductionInfrastructureFactory

LZ4_MAGIC = b"\x02\x21\x4c\x18"


def bz_image(payload=LZ4_MAGIC + b"kernel", size=6):
    image = bytearray(1024)
    image[0x1F1], image[0x202:0x206] = 1, b"HdrS"
    struct.pack_into("<II", image, 0x248, 0, len(payload) + 4)
    return bytes(image) + payload + size.to_bytes(4, "little")


class StandIn:
    """Takes the place of Firecracker's ``Confinement``, so that these tests need neither bubblewrap nor KVM."""

    program, path = FIRECRACKER, sys.executable

    def __init__(self, directory):
        self.directory = directory
        self.faults = {}
        self.output = "Firecracker v1.12.1\n"
        self.processes = []
        self.file_limits = []

    def version(self):
        return read_version(self.output, FIRECRACKER)

    def start(self, arguments, *, keep, links, file_bytes, **options):
        files = {f"{LINKS}/{name}": f"/proc/self/fd/{descriptor}" for name, descriptor in links.items()}
        script = Path(__file__).with_name("firecracker_stand_in.py")
        command = [sys.executable, "-S", script, self.directory, json.dumps(files), json.dumps(self.faults)]
        process = subprocess.Popen(
            ["/bin/sh", "-c", '"$@"; exit $?', "sh", *command],  # a parent, like bubblewrap
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=[*keep, *links.values()],
            start_new_session=True,
        )
        self.processes.append(process)
        self.file_limits.append(file_bytes)
        return process

    def host_path(self, pid, path):
        return f"{self.directory}/{pid}-{Path(path).name}"

    def requests(self):
        return [json.loads(line) for line in (self.directory / "requests").read_text().splitlines()]


@pytest.fixture
def stand_in(tmp_path, monkeypatch):
    made = StandIn(tmp_path)
    (tmp_path / "lz4").write_text("#!/bin/sh\nexec tail -c +5\n")
    (tmp_path / "lz4").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(Confinement, "find", lambda _: made)
    monkeypatch.setattr(firecracker, "check_kvm_device", lambda: None)
    monkeypatch.setattr(firecracker, "can_access_sandboxes", lambda: True)
    monkeypatch.setattr(base, "describe_host", lambda _: {})
    monkeypatch.setattr(firecracker.platform, "release", lambda: "6.1.0-37-amd64")
    return made


@pytest.fixture
async def hypervisor(stand_in, tmp_path):
    """The driver. Afterwards, no process, file descriptor or directory of a VM may be left."""
    before = set(os.listdir("/proc/self/fd"))  # noqa: PTH208 -- only the names matter
    made = FirecrackerHypervisor(tmp_path, kernel_arguments="extra=1")
    yield made
    made.close()
    assert [process for process in stand_in.processes if process.returncode is None] == []
    assert set(os.listdir("/proc/self/fd")) <= before  # noqa: PTH208 -- only the names matter
    assert not stand_in.processes or not (tmp_path / "vm").exists()


@pytest.fixture
def shape(tmp_path):
    image = GuestImage(name="test", digest="0" * 64, directory=tmp_path)
    image.kernel.write_bytes(bz_image())
    image.initrd.write_bytes(write_archive([CpioEntry("modules/vsock.ko", b"driver")]))
    image.root.touch()
    (tmp_path / "vm").mkdir()
    return MachineShape(image=image, memory_mb=16)


async def echo(machine):
    reader, writer = await machine.open_agent()
    writer.write(b"hello\n")
    line = await reader.readline()
    writer.close()
    await writer.wait_closed()
    return line


async def test_a_vm_is_booted_saved_cloned_and_paused(hypervisor, stand_in, shape, tmp_path):
    machine = await hypervisor.boot("vm", shape, tmp_path / "vm")
    assert await echo(machine) == b"hello\n"
    await hypervisor.save(machine, hypervisor.template_path(shape, tmp_path / "templates"))
    (tmp_path / "vm").mkdir()
    clone = await hypervisor.clone("vm", hypervisor.find_template(shape, tmp_path / "templates"), tmp_path / "vm")
    await clone.pause()
    await clone.resume()
    with pytest.raises(NotSupportedHere, match="cannot snapshot"):
        await hypervisor.snapshot(clone, tmp_path / "fork")
    assert [await echo(clone), await echo(clone)] == [b"hello\n"] * 2
    await clone.destroy()
    assert [request for request, _ in stand_in.requests()] == [
        *("PUT /machine-config", "PUT /cpu-config", "PUT /boot-source", "PUT /drives/root", "PUT /drives/inbox"),
        *(f"PUT /drives/{name}_disk" for name in ("base", "layer", "files", "state")),
        *("PUT /vsock", "PUT /actions", "PATCH /vm", "PUT /snapshot/create"),
        *("PUT /snapshot/load", "PATCH /vm", "PATCH /vm"),
    ]
    bodies = dict(stand_in.requests())
    assert bodies["PUT /boot-source"]["boot_args"].endswith(" extra=1")
    assert [body["drive_id"] for body in bodies.values() if body.get("is_read_only") is False] == ["state_disk"]
    masks = {each["leaf"]: each["modifiers"][0]["bitmap"] for each in bodies["PUT /cpu-config"]["cpuid_modifiers"]}
    assert {leaf: mask[::-1].index("0") for leaf, mask in masks.items()} == {"0x1": 5, "0x80000001": 2}
    assert stand_in.file_limits == [16 << 20, 64 << 10]


async def test_saved_memory_is_used_once_and_only_by_its_version(hypervisor, stand_in, shape, tmp_path):
    directory, saved = tmp_path / "vm", tmp_path / "saved"
    template = await hypervisor.save(await hypervisor.boot("vm", shape, directory), tmp_path / "templates/one")
    saved.mkdir()
    with (saved / "disk").open("wb") as file:
        file.truncate(32 << 20)
    disks = VmDisks(state=str(saved / "disk"), memory=str(saved))
    directory.mkdir()
    machine = await hypervisor.clone("vm", template, directory, disks)
    (tmp_path / "second").mkdir()
    with pytest.raises(MachineLost, match="another VM is using it"):
        await hypervisor.clone("second", template, tmp_path / "second", disks)
    await hypervisor.suspend(machine)
    directory.mkdir()
    stand_in.faults["saved connection"] = True
    disks = msgspec.structs.replace(disks, system=str(shape.image.root))
    machine = await hypervisor.restore("vm", shape, directory, disks)
    assert await echo(machine) == b"hello\n"
    (_, load), resume = stand_in.requests()[-2:]
    assert (load["resume_vm"], resume) == (False, ["PATCH /vm", {"state": "Resumed"}])
    assert ([path.name for path in saved.iterdir()], stand_in.file_limits[-1]) == (["disk"], 32 << 20)
    await hypervisor.suspend(machine)
    stand_in.output = "Firecracker v1.15.1\n"
    with pytest.raises(NotFound, match=r"saved with Firecracker 1\.12\.1.*has Firecracker 1\.15\.1"):
        await FirecrackerHypervisor(tmp_path / "other").restore("vm", shape, directory, disks)


async def test_pauses_beyond_the_available_memory_go_to_disk(hypervisor, stand_in, shape, tmp_path):
    template = await hypervisor.save(await hypervisor.boot("vm", shape, tmp_path / "vm"), tmp_path / "templates/one")
    machines = []
    for name in "abc":
        (tmp_path / name / "vm").mkdir(parents=True)
        disks = VmDisks(memory=str(tmp_path / name))
        machines.append(await hypervisor.clone(name, template, tmp_path / name / "vm", disks))
    hypervisor._available = lambda: 3 * shape.memory_mb
    await asyncio.gather(*map(hypervisor.suspend, machines))
    targets = [body["mem_file_path"] for request, body in stand_in.requests() if request == "PUT /snapshot/create"]
    assert sorted(targets[1:]) == [f"{LINKS}/new_memory", *2 * [f"{LINKS}/new_memory_on_disk"]]
    for name in "abc":
        assert (tmp_path / name / MEMORY).read_bytes().startswith(b"memory")
        assert (tmp_path / name / MEMORY).stat().st_blocks * 512 < 4 << 20


@pytest.fixture
async def suspended(hypervisor, shape, tmp_path, monkeypatch):
    """The disks of a suspended VM."""
    monkeypatch.setattr(accelerator, "CPU_INFO", tmp_path / "cpuinfo")
    accelerator.CPU_INFO.write_text("model name : Generic\nflags : sse avx\n")
    (saved := tmp_path / "saved").mkdir()
    (saved / "disk").touch()
    disks = VmDisks(state=str(saved / "disk"), memory=str(saved))
    await hypervisor.suspend(await hypervisor._boot(await hypervisor._prepare("vm", shape, tmp_path / "vm", disks)))
    return disks


async def test_memory_is_kept_after_a_failed_load(suspended, hypervisor, stand_in, shape, tmp_path):
    stand_in.faults["/snapshot/load"] = 1
    (tmp_path / "vm").mkdir()
    with pytest.raises(MachineLost, match="--discard-memory"):
        await hypervisor.restore("vm", shape, tmp_path / "vm", suspended)
    stand_in.faults.clear()
    (tmp_path / "vm").mkdir()
    await (await hypervisor.restore("vm", shape, tmp_path / "vm", suspended)).destroy()


@pytest.mark.parametrize("change", ["flags", "kernel"])
async def test_memory_needs_the_same_cpu_flags_and_kernel(change, suspended, hypervisor, shape, tmp_path, monkeypatch):
    if change == "flags":
        accelerator.CPU_INFO.write_text("model name : Generic\nflags : sse\n")
    else:
        monkeypatch.setattr(firecracker.platform, "release", lambda: "6.1.0-38-amd64")
    with pytest.raises(NotFound, match="it was saved with"):
        await hypervisor.restore("vm", shape, tmp_path / "vm", suspended)


async def test_an_upgrade_under_a_running_worker_is_noticed(hypervisor, stand_in, shape, tmp_path):
    program, templates = tmp_path / "firecracker", tmp_path / "templates"
    stand_in.path = str(program)
    program.write_text("old")
    path = hypervisor.template_path(shape, templates)
    template = await hypervisor.save(await hypervisor.boot("vm", shape, tmp_path / "vm"), path)
    program.unlink()
    assert hypervisor.info().missing == "", "jobs must not be refused during the upgrade"
    program.write_text("newer")
    stand_in.output = "Firecracker v1.15.1\n"
    with pytest.raises(NotFound, match=r"now version 1\.15\.1"):
        await hypervisor.clone("vm", template, tmp_path / "vm")
    assert hypervisor.find_template(shape, templates) is None


@pytest.mark.parametrize(
    ("version", "kernel", "warning"),
    [
        ("1.12.1", "6.1.0", "no longer supported"),
        ("1.15.0", "5.10.230", "no longer supported"),
        ("1.15.1", "6.18.4-cloud", "only from version 1.16"),
        ("1.15.1", "6.8.0-51-generic", None),
        ("1.16.2", "7.0.1", None),
    ],
)
def test_an_unsupported_version_gets_a_warning(version, kernel, warning, stand_in, tmp_path, monkeypatch):
    stand_in.output = f"Firecracker v{version}\n"
    monkeypatch.setattr(firecracker.platform, "release", lambda: kernel)
    notes = FirecrackerHypervisor(tmp_path).info().notes
    assert [warning in note for note in notes] == ([True] if warning else [])


@pytest.mark.parametrize("version", ["1.12.1", "1.15.1", "1.16.0", "1.16.1"])
def test_a_new_kernel_gets_one_recommendation(version, stand_in, tmp_path, monkeypatch):
    stand_in.output = f"Firecracker v{version}\n"
    monkeypatch.setattr(firecracker.platform, "release", lambda: "6.18.4")
    notes = " ".join(FirecrackerHypervisor(tmp_path).info().notes)
    assert notes.count("install") == 1
    assert "install a Firecracker release after 1.16.1" in notes


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("HTTP/1.1 400 \r\nContent-Length: 6\r\n\r\nno way", "Firecracker refused PUT /vsock: no way"),
        ("nonsense\r\n\r\n", "invalid response"),
        ("HTTP/1.1 400 \r\nContent-Length: 99999\r\n\r\n" + "x" * 99999, "larger than"),
        (1, "Firecracker failed: it broke"),
        (148, "Firecracker failed with exit code 148: it broke"),
    ],
    ids=["refusal", "garbage", "flood", "exit", "seccomp"],
)
async def test_a_failed_boot_gives_the_cause(fault, message, hypervisor, stand_in, shape, tmp_path):
    stand_in.faults["/vsock"] = fault
    with pytest.raises(MachineLost, match=message):
        await hypervisor.boot("vm", shape, tmp_path / "vm")


async def test_a_symlink_in_place_of_a_socket_is_not_followed(hypervisor, shape, tmp_path):
    machine = await hypervisor.boot("vm", shape, tmp_path / "vm")
    (link,) = tmp_path.glob("*-api")
    link.symlink_to(link.rename(tmp_path / "elsewhere"))
    with pytest.raises(OSError, match=r"refused|symbolic"):
        machine._open_socket("api")
    await machine.destroy()


async def test_network_access_and_an_old_image_are_refused(hypervisor, shape, tmp_path):
    with pytest.raises(NotSupportedHere, match="--allow-net"):
        await hypervisor.boot("vm", msgspec.structs.replace(shape, network=True), tmp_path / "vm")
    shape.image.initrd.write_bytes(write_archive([]))
    with pytest.raises(NotSupportedHere, match="without the drivers"):
        await hypervisor.boot("vm", shape, tmp_path / "vm")


@pytest.mark.parametrize(
    ("image", "message"),
    [(b"no kernel", "not a bzImage"), (bz_image(b"\x1f\x8bgzip"), "unsupported"), (bz_image(size=7), "truncated")],
    ids=["garbage", "gzip", "truncated"],
)
def test_an_unusable_kernel_is_refused(image, message, stand_in):
    with pytest.raises(NotSupportedHere, match=message):
        unpack_kernel(image)


@given(st.binary(min_size=1, max_size=64), st.integers(0, 2**32 - 1), st.data())
def test_a_payload_is_found_unless_the_image_is_cut(payload, size, data):
    image = bz_image(payload, size)
    assert find_payload(image) == (payload, size)
    with pytest.raises(NotSupportedHere):
        find_payload(image[: data.draw(st.integers(0, len(image) - 1))])


@pytest.fixture
def start_worker(stand_in, monkeypatch, tmp_path):
    """Create a worker on a host that has all programs."""
    monkeypatch.setattr(setup, "find_program", lambda name: f"/usr/bin/{name}")
    monkeypatch.setattr(setup, "_find_bubblewrap", lambda: "/usr/bin/bwrap")
    monkeypatch.setattr(setup, "KEYRING", tmp_path)
    monkeypatch.setattr(setup, "_find_pip", lambda: "pip")
    monkeypatch.setattr(setup.platform, "machine", lambda: "x86_64")
    homes = []

    def start(settings):
        settings = Settings.model_validate({"storage": {"data_dir": str(tmp_path / "data")}, **settings})
        factory = ProductionInfrastructureFactory(settings)
        homes.append(factory.create_home(is_local=False))
        return factory.create_worker(None, homes[-1])

    yield start
    for home in homes:
        home.remove()


BY_TYPE, BY_SETTING = {"worker": {"types": ["firecracker"]}}, {"vm": {"hypervisor": "firecracker"}}


def test_the_worker_type_is_microvm_with_firecracker(start_worker):
    worker = start_worker(BY_TYPE)
    assert worker.vm_manager.info().name == "firecracker"
    assert worker.options.offer.labels == {"blixard-no-vm-network": "yes"}


@pytest.mark.parametrize("settings", [BY_TYPE, BY_SETTING], ids=["type", "setting"])
@pytest.mark.parametrize(
    ("lack", "message"),
    [
        ("program", f"lacks firecracker; {recommend_version()} from https://"),
        ("version", "firecracker is version 1.4, 1.12 is needed: install"),
        ("kvm", "needs KVM, but there is no /dev/kvm: enable KVM"),
        ("capability", "needs CAP_SYS_PTRACE"),
    ],
)
def test_a_worker_says_at_its_start_what_is_missing(lack, message, settings, start_worker, stand_in, monkeypatch):
    if lack == "program":
        monkeypatch.setattr(setup, "find_program", lambda name: name if name == "firecracker" else f"/usr/bin/{name}")
    elif lack == "version":
        stand_in.output = "Firecracker v1.4.1\n"
    elif lack == "kvm":
        monkeypatch.setattr(firecracker, "check_kvm_device", lambda: "there is no /dev/kvm")
    else:
        monkeypatch.setattr(firecracker, "can_access_sandboxes", lambda: False)
    with pytest.raises(NotSupportedHere, match=message):
        start_worker(settings)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("version", "clones", "pauses"), [("1.15.1", True, True), ("1.16.0", False, False), ("1.16.1", True, False)]
)
async def test_known_faults_of_a_version_are_avoided(hypervisor, stand_in, shape, caplog, version, clones, pauses):
    stand_in.output, directory = f"Firecracker v{version}\n", stand_in.directory / "vm"
    machine = await hypervisor.boot("vm", shape, directory)
    template = await hypervisor.save(machine, hypervisor.template_path(shape, directory.parent / "templates"))
    directory.mkdir()
    machine = await hypervisor.clone("vm", template, directory)
    if pauses:
        await machine.pause()
        await machine.resume()
    else:
        with pytest.raises(NotSupportedHere, match="cannot pause"):
            await machine.pause()
    assert await echo(machine) == b"hello\n"
    await machine.destroy()
    requests = str(stand_in.requests())
    assert ("/snapshot/load" in requests, requests.count("Paused")) == (clones, 1 + pauses)
    assert ("boots from scratch" in caplog.text) != clones
    assert len(hypervisor.info().notes) == 2 - clones - pauses
    assert stand_in.file_limits[1] < stand_in.file_limits[0]
