"""What the QEMU and Firecracker drivers share: finding the program, and storing and loading templates."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import logging
import os
import shutil
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec

from blixard.errors import MachineLost, NotFound, NotSupportedHere, StoreUnavailable
from blixard.execution.backends.findings import ProbeCache, file_stamp
from blixard.execution.backends.sandbox.known_host import fingerprint
from blixard.execution.backends.vm_disks import NO_DISKS, VmDisks
from blixard.execution.vm.hypervisor.accelerator import describe_cpu, describe_host
from blixard.execution.vm.hypervisor.confinement import Confinement, Program
from blixard.execution.vm.hypervisor.contract import Accelerator, HypervisorInfo, Machine, MachineShape, Template
from blixard.execution.vm.hypervisor.guest_memory import Descriptors, copy_data, create_memory, seal_memory
from blixard.execution.vm.hypervisor.host_memory import require_memory
from blixard.execution.vm.hypervisor.launch import MachineLaunch, describe_origin
from blixard.execution.vm.hypervisor.machine import ConfinedMachine
from blixard.execution.vm.hypervisor.orphans import kill_orphans
from blixard.execution.vm.hypervisor.saved import (
    AttachedTemplate,
    CorruptTemplate,
    OpenTemplate,
    OpenTemplates,
    discard_suspended,
    is_suspended,
    load_suspended,
    mark_used,
    open_template,
    prune_templates,
    read_suspended_host,
    remove_leftovers,
    write_suspended,
    write_template,
)
from blixard.execution.vm.image.guest_image import GuestImage
from blixard.execution.vm.image.manifest import sync
from blixard.system.available_memory import available_mb
from blixard.system.filesystem import translate_os_errors
from blixard.system.threads import finish_in_thread

SECTOR = 512
TRIAL_MEMORY_MB = 16
MEMORY_IS_KEPT = (
    "the saved memory is kept, so try again; to start from the files, run `blixard sandbox pause --discard-memory`"
)
logger = logging.getLogger(__name__)
OnLoaded = Callable[[], Awaitable[None]]


class BaseHypervisor(ABC):
    """Implements ``Hypervisor`` for a program that runs each VM as one confined process."""

    program: Program
    definition_version: int
    """Part of every template's key. It changes whenever the virtual hardware does."""

    def __init__(
        self,
        directory: Path,
        *,
        share_memory: bool = True,
        kernel_arguments: str = "",
        open_files: int = 1024,
        available: Callable[[], int] = available_mb,
        findings: ProbeCache | None = None,
    ) -> None:
        """Configure the hypervisor without starting or probing anything.

        ``directory`` is ``vm.directory``, which caches checks of the host; ``findings`` overrides that cache. If
        ``share_memory`` is false, each clone gets a full copy of the template's memory. ``kernel_arguments`` are
        appended to the guest's kernel command line. ``open_files`` is the limit of a job's process in the guest.
        ``available`` returns the host's available memory in MB.
        """
        self._directory = directory
        self._share_memory = share_memory
        self._kernel_arguments = kernel_arguments
        self._open_files = open_files
        self._available = available
        self._findings = findings or ProbeCache(directory)
        self._opened = OpenTemplates()
        self._lock = threading.RLock()
        self._confinement: Confinement | None = None
        self._stamp = ""
        self._version = ""
        self._machine_types: list[str] = []
        self._accelerator: Accelerator | None = None

    # Host capabilities

    def info(self, *, retry: bool = False) -> HypervisorInfo:
        """See ``Hypervisor``. With ``retry``, a cached failure of the KVM probe is ignored."""
        name = self.program.title.lower()
        try:
            self._get_confinement()
            accelerator, notes = self._choose_accelerator(None, retry=retry)
        except NotSupportedHere as error:
            missing = f"{error.message}: {error.hint}" if error.hint else error.message
            return HypervisorInfo(name=name, missing=missing)
        return HypervisorInfo(name=name, version=self._version, accelerator=accelerator, notes=notes)

    @abstractmethod
    def _choose_accelerator(self, kernel: Path | None, *, retry: bool = False) -> tuple[Accelerator, tuple[str, ...]]:
        """Return the accelerator and notes about it, and set ``_accelerator`` once the choice is final.

        May block to boot ``kernel`` as a probe. Raises ``NotSupportedHere``.
        """

    def _get_confinement(self) -> Confinement:
        """Locate the program, and check it if it has changed. Raises ``NotSupportedHere`` unless it once worked."""
        with self._lock:
            try:
                found = Confinement.find(self.program)
                if (stamp := file_stamp(found.path)) != self._stamp:
                    self._inspect(found, stamp)
                self._confinement = found
            except NotSupportedHere, OSError:
                # An upgrade may be in progress. A VM that then fails to start is retried, but a refused job is not.
                if self._confinement is None:
                    raise
            return self._confinement

    def _inspect(self, confinement: Confinement, stamp: str) -> None:
        """Read the program's version and machine types, cached per host. This also proves that it can run confined."""
        key, host_stamp = f"{confinement.path} machines", f"{fingerprint()} {stamp}"
        if (finding := self._findings.get(key, host_stamp)) is None:
            version = confinement.version()
            finding = " ".join([version, *self._read_machine_types(confinement, version)])
            self._findings.put(key, host_stamp, finding)
        version, *self._machine_types = finding.split()
        if self._version not in ("", version):
            logger.info("%s changed from version %s to %s", self.program.title, self._version, version)
            self._accelerator = None
        self._version, self._stamp = version, stamp

    @abstractmethod
    def _read_machine_types(self, confinement: Confinement, version: str) -> list[str]:
        """Return the machine types whose saved state the program can load, starting with the one for new VMs."""

    def _get_accelerator(self, shape: MachineShape) -> Accelerator:
        with self._lock:
            self._get_confinement()
            return self._accelerator or self._choose_accelerator(shape.image.kernel)[0]

    async def _prepare(
        self, machine_id: str, shape: MachineShape, directory: Path, disks: VmDisks = NO_DISKS
    ) -> MachineLaunch:
        """Check that a VM of this shape can start. Raises ``NotSupportedHere`` or ``NotEnoughMemory``."""
        launch = await asyncio.to_thread(self._plan_launch, machine_id, shape, directory, disks)
        require_memory(shape.memory_mb, self._available())
        return launch

    def _plan_launch(self, machine_id: str, shape: MachineShape, directory: Path, disks: VmDisks) -> MachineLaunch:
        with self._lock:
            accelerator = self._get_accelerator(shape)
            assert self._confinement is not None
            return MachineLaunch(
                self._confinement,
                accelerator,
                shape,
                machine_id,
                directory,
                self._version,
                disks,
                guest_open_files=self._open_files,
                machine_type=self._machine_types[0],
            )

    # Machines

    async def boot(self, machine_id: str, shape: MachineShape, directory: Path) -> Machine:
        return await self._boot(await self._prepare(machine_id, shape, directory))

    @abstractmethod
    async def _boot(self, launch: MachineLaunch) -> ConfinedMachine:
        """Boot the kernel of the launch's image."""

    async def clone(self, machine_id: str, template: Template, directory: Path, disks: VmDisks = NO_DISKS) -> Machine:
        launch = await self._prepare(machine_id, template.shape, directory, disks)
        if template.origin not in ("", launch.origin):
            raise NotFound(f"the template is for {template.origin}, but {self.program.title} is now {launch.origin}")
        if (attached := self._opened.attach(template.directory)) is None:
            attached = await asyncio.to_thread(self._load, template)
        memory, state, trimmer = attached
        with Descriptors() as owned:
            owned.own(memory)
            if self._owns_memory(launch):
                shared, memory = memory, owned.own(create_memory("ram", os.fstat(memory).st_size))
                await finish_in_thread(copy_data, shared, memory)
            machine = await self._restore(launch, memory, state)
            if not self._owns_memory(launch):
                machine.shares_template = True
                machine.start_trimming(memory, trimmer)
        return machine

    def _owns_memory(self, launch: MachineLaunch) -> bool:
        """Return whether a clone gets its own memfd. QEMU can then save it without a second process."""
        return not self._share_memory or launch.disks.memory is not None

    async def suspend(self, machine: Machine) -> None:
        assert isinstance(machine, ConfinedMachine)
        assert machine.disks.memory is not None
        saved = Path(machine.disks.memory)
        with Descriptors() as owned, translate_os_errors(saved, "the VM's memory"):
            memory, state = await _save_and_destroy(machine, owned)
            if machine.disks.state is not None:
                await finish_in_thread(sync, Path(machine.disks.state))
            await finish_in_thread(write_suspended, saved, memory, state, self._describe_launch(machine.launch))

    async def restore(self, machine_id: str, shape: MachineShape, directory: Path, disks: VmDisks) -> Machine:
        assert disks.memory is not None
        launch, saved = await self._prepare(machine_id, shape, directory, disks), Path(disks.memory)
        saved_host = await asyncio.to_thread(read_suspended_host, saved)
        launch = await asyncio.to_thread(self._match_saved_host, launch, saved_host)
        discard = partial(finish_in_thread, discard_suspended, saved)
        with Descriptors() as owned:
            memory = owned.own(create_memory("ram", shape.memory_mb << 20))
            try:
                state = await finish_in_thread(load_suspended, saved, memory, self._describe_launch(launch))
            except CorruptTemplate as error:
                await discard()
                raise NotFound(str(error)) from error
            if disks.state is None:
                return await self._restore(launch, memory, state)
            try:
                return await self._restore(launch, memory, state, discard)
            except MachineLost as error:
                hint = MEMORY_IS_KEPT if is_suspended(saved) else error.hint
                raise MachineLost(error.message, hint=hint) from error

    def _match_saved_host(self, launch: MachineLaunch, saved_host: str) -> MachineLaunch:
        """Return the launch with the machine type and accelerator of a suspended VM, if this host has them."""
        for accelerator, machine_type in itertools.product((launch.accelerator, Accelerator.TCG), self._machine_types):
            if self._describe(accelerator, machine_type) == saved_host:
                return msgspec.structs.replace(launch, accelerator=accelerator, machine_type=machine_type)
        return launch

    def list_compatible_hosts(self) -> list[str]:
        """Describe the hosts whose VMs this one can probably restore, starting with itself. This does not probe KVM."""
        self._get_confinement()
        variants = itertools.product(self._expect_accelerators(), self._machine_types)
        return list(itertools.starmap(self._describe, variants))

    @abstractmethod
    def _expect_accelerators(self) -> list[Accelerator]:
        """Return the accelerators that are not known to fail, starting with the best."""

    def _describe_launch(self, launch: MachineLaunch) -> str:
        return self._describe(launch.accelerator, launch.machine_type)

    def _describe(self, accelerator: Accelerator, machine_type: str) -> str:
        """Describe what a running guest depends on. Unlike a template's key, this is the same on similar hosts."""
        processor = "an emulated CPU" if accelerator is Accelerator.TCG else describe_cpu()
        return f"{self.program.title} {machine_type} (machine {self.definition_version}) on {processor}"

    @abstractmethod
    async def _restore(
        self, launch: MachineLaunch, memory: int, state: bytes, on_loaded: OnLoaded | None = None
    ) -> ConfinedMachine:
        """Start a running VM from a template's memory and device state. The caller closes ``memory``.

        ``on_loaded`` is awaited when the hypervisor has accepted the state, before the guest runs.
        """

    async def try_clone(self, directory: Path) -> None:
        """Self-test: save and clone an empty VM in ``directory``. This needs no image and takes under a second.

        Raises the errors of ``boot``, ``save`` and ``clone``.
        """
        image = GuestImage(name="empty", digest="", directory=directory)
        image.root.write_bytes(bytes(SECTOR))
        shape = MachineShape(image=image, memory_mb=TRIAL_MEMORY_MB)
        paths = [directory / name for name in ("trial", "its-clone")]
        for path in paths:
            path.mkdir()
        machine = await self._boot_empty(await self._prepare(paths[0].name, shape, paths[0]))
        template = await self.save(machine, directory / "template")
        await (await self.clone(paths[1].name, template, paths[1])).destroy()

    @abstractmethod
    async def _boot_empty(self, launch: MachineLaunch) -> ConfinedMachine:
        """Start a VM without an operating system."""

    # Templates

    def template_path(self, shape: MachineShape, templates: Path) -> Path:
        return templates / self._template_key(shape)

    def _template_key(self, shape: MachineShape) -> str:
        """Hash everything that a template depends on. Raises ``NotSupportedHere``."""
        accelerator = self._get_accelerator(shape)
        parts = [self.program.title, self._version, self.definition_version, accelerator.value, self._kernel_arguments]
        parts += [shape.image.digest, shape.memory_mb, shape.vcpus, shape.network]
        if accelerator is Accelerator.KVM:  # under KVM, the guest sees the host's CPU model
            parts += [*sorted(describe_host(self._version).items()), describe_cpu()]
        return hashlib.sha256("\n".join(map(str, parts)).encode()).hexdigest()[:32]

    def find_template(self, shape: MachineShape, templates: Path) -> Template | None:
        accelerator = self._get_accelerator(shape)
        origin = describe_origin(self._version, accelerator)
        path = self.template_path(shape, templates)
        template = Template(key=path.name, shape=shape, directory=path, origin=origin)
        remove_leftovers(templates)
        try:
            os.close((self._opened.attach(path) or self._load(template))[0])
        except NotFound:
            return None
        mark_used(path)
        return template

    def _load(self, template: Template) -> AttachedTemplate:
        """Read, verify and cache a template. Raises ``NotFound`` if it is missing, or corrupt and thus removed."""
        directory = template.directory
        try:
            return self._opened.put(directory, open_template(directory, template.shape.memory_mb, self._findings))
        except FileNotFoundError as error:
            raise NotFound(f"there is no template {directory}", hint="boot and save the VM again") from error
        except CorruptTemplate as error:
            shutil.rmtree(directory, ignore_errors=True)
            raise NotFound(f"the template {directory} was corrupt and has been removed: {error}") from error
        except OSError as error:
            raise StoreUnavailable(f"the template {directory} cannot be read: {error}") from error

    async def save(self, machine: Machine, template: Path) -> Template:
        assert isinstance(machine, ConfinedMachine)
        with Descriptors() as owned:
            memory, state = await _save_and_destroy(machine, owned)
            seal_memory(memory)
            await finish_in_thread(write_template, template, memory, state)
            await asyncio.to_thread(prune_templates, template.parent)
            os.close(self._opened.put(template, OpenTemplate(os.dup(memory), state))[0])
        return Template(key=template.name, shape=machine.shape, directory=template, origin=machine.launch.origin)

    @abstractmethod
    async def snapshot(self, machine: Machine, saved: Path) -> None:
        """See ``Hypervisor``."""

    def kill_orphans(self, directory: Path) -> int:
        return kill_orphans(directory)

    def close(self) -> None:
        self._opened.close()


async def _save_and_destroy(machine: ConfinedMachine, owned: Descriptors) -> tuple[int, bytes]:
    try:
        memory, state = await machine.save()
        return owned.own(memory), state
    finally:
        await machine.destroy()
