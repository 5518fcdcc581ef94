"""Which saved memory QEMU accepts after the host has changed. No test starts QEMU or opens a KVM device."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from blixard.errors import NotFound, NotSupportedHere
from blixard.execution.backends.vm_disks import VmDisks
from blixard.execution.vm.hypervisor import accelerator
from blixard.execution.vm.hypervisor.confinement import QEMU, Confinement
from blixard.execution.vm.hypervisor.contract import MachineShape
from blixard.execution.vm.hypervisor.definition import read_machine_types
from blixard.execution.vm.hypervisor.guest_memory import Descriptors, create_memory
from blixard.execution.vm.hypervisor.qemu import QemuHypervisor
from blixard.execution.vm.hypervisor.saved import is_suspended, write_suspended
from blixard.execution.vm.image.guest_image import GuestImage
from blixard.protocol.boxes import CreateSandboxRequest
from blixard.sandboxes.fleet.placement import FleetWorker, SandboxOffer, choose_worker
from blixard.sandboxes.records import SandboxRecord


def list_machines(*versions):
    lines = [f"q35    Standard PC (alias of pc-q35-{versions[0]})", *(f"pc-q35-{each}   PC" for each in versions)]
    return "\n".join(["Supported machines are:", "pc-i440fx-9.0   PC", *reversed(lines)])


class Host:
    """Takes the place of QEMU's ``Confinement``, the KVM device and the probe."""

    program = QEMU
    device_error = probe_error = None

    def __init__(self, directory):
        self.directory, self.path = directory, str(directory / "qemu")
        self.shape = MachineShape(image=GuestImage(name="test", digest="0" * 64, directory=directory), memory_mb=1)
        self.shape.image.kernel.touch()
        self.install("7.2.1", "7.2")

    def install(self, version, *machines):
        self.version, self.query = lambda: version, lambda *_: list_machines(*machines)
        with (self.directory / "qemu").open("a") as file:
            file.write(version)

    def save(self):
        with Descriptors() as owned:
            description = QemuHypervisor(self.directory).list_compatible_hosts()[0]
            write_suspended(self.directory, owned.own(create_memory("ram", 1 << 20)), b"state", description)

    async def restore(self, hypervisor=None):
        hypervisor = hypervisor or QemuHypervisor(self.directory)
        hypervisor._restore = AsyncMock(side_effect=lambda launch, *_: (launch.machine_type, launch.accelerator))
        return await hypervisor.restore("vm", self.shape, self.directory, VmDisks(memory=str(self.directory)))


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path)
    monkeypatch.setattr(Confinement, "find", lambda _: host)
    monkeypatch.setattr(accelerator, "check_kvm_device", lambda: host.device_error)
    monkeypatch.setattr(accelerator, "probe_boot", lambda *_, **__: host.probe_error)
    monkeypatch.setattr(accelerator, "describe_host", lambda version: {"hypervisor": version})
    monkeypatch.setattr(accelerator, "CPU_INFO", tmp_path / "cpuinfo")
    accelerator.CPU_INFO.write_text("model name\t: Generic\nflags\t: sse avx\n")
    return host


@pytest.mark.parametrize(
    ("listed", "expected"),
    [(("10.0", "8.2", "7.2", "7.1", "2.12"), 3), (("rhel9.6.0", "rhel9.4.0", "rhel7.6.0"), 3), (("7.2", "4.0.1"), 1)],
)
def test_machine_types_start_with_the_default(listed, expected):
    found = read_machine_types(list_machines(*listed))
    assert found[0] == f"pc-q35-{listed[0]}"
    assert sorted(found) == sorted(f"pc-q35-{each}" for each in listed[:expected])


@pytest.mark.parametrize("upgrade", [("7.2.2", "7.2"), ("10.0.2", "10.0", "7.2")])
async def test_an_upgraded_qemu_uses_the_saved_machine_type(host, upgrade):
    host.save()
    host.install(*upgrade)
    assert await host.restore() == ("pc-q35-7.2", "kvm")


@pytest.mark.parametrize("change", ["machine type", "flags", "model"])
async def test_memory_that_cannot_be_used_is_deleted(host, change):
    host.save()
    if change == "machine type":
        host.install("14.0.0", "14.0")
    elif change == "flags":
        accelerator.CPU_INFO.write_text("model name\t: Generic\nflags\t: sse\n")
    else:
        host.device_error = "/dev/kvm does not exist"
        accelerator.CPU_INFO.write_text("model name\t: Other\nflags\t: sse avx\n")
    with pytest.raises(NotFound, match="it was saved with"):
        await host.restore()
    assert not is_suspended(host.directory)


@pytest.mark.parametrize("fault", ["device_error", "probe_error"])
async def test_memory_is_kept_until_kvm_works_again(host, fault, monkeypatch):
    host.save()
    setattr(host, fault, "a temporary fault")
    hypervisor = QemuHypervisor(host.directory)
    with pytest.raises(NotSupportedHere, match="not available now: a temporary fault"):
        await host.restore(hypervisor)
    assert QemuHypervisor(host.directory).list_compatible_hosts() == ["QEMU pc-q35-7.2 (machine 6) on an emulated CPU"]
    setattr(host, fault, None)
    later = accelerator.time.time() + accelerator.RETRY_SECONDS
    monkeypatch.setattr(accelerator, "time", SimpleNamespace(time=lambda: later))
    assert await host.restore(hypervisor) == ("pc-q35-7.2", "kvm")
    assert hypervisor.info().accelerator == "kvm"


async def test_an_emulated_vm_resumes_on_a_host_with_kvm(host):
    host.device_error = "/dev/kvm cannot be opened"
    host.save()
    host.device_error = None
    assert await host.restore() == ("pc-q35-7.2", "tcg")


def test_a_sandbox_prefers_an_upgraded_worker_to_one_that_loses_its_memory(host):
    record = SandboxRecord.new("default", CreateSandboxRequest(id="box_" + "0" * 26))
    record.compatibility = QemuHypervisor(host.directory).list_compatible_hosts()[0]
    host.install("10.0.2", "10.0", "7.2")
    workers = []
    for name, device_error in (("emulated", "/dev/kvm does not exist"), ("upgraded", None)):
        host.device_error = device_error
        own, *others = QemuHypervisor(host.directory).list_compatible_hosts()
        offer = SandboxOffer(1, (record.asked.isolation,), own, resumable=tuple(others))
        workers.append(FleetWorker(holder=name, session=name, sandboxes=offer))
    assert choose_worker(record, "emulated", workers, (), is_trusted=True).holder == "upgraded"
