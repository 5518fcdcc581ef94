"""`blixard vms` and `blixard vm setup | exec | shell | pause | resume | stop | snapshot | fork`."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Coroutine
from typing import Annotated

from blixard.cli.commands.system.image import vm_group
from blixard.cli.invocation import Invocation
from blixard.cli.output import note, print_json, print_line, print_table
from blixard.cli.parsing.completion import complete_vm_ids
from blixard.cli.parsing.grammar import TAIL, CommandGroup, Context, Json, Shape, argument, examples
from blixard.domain.text.quantities import format_duration, format_size, plural
from blixard.errors import InvalidRequest, MachineLost, NotSupportedHere, VmUnavailable
lazy from blixard.cli.local_vms import LocalVm, build_image, confirm, find_vm, find_vms, step_reporter, vm_directory
lazy from blixard.cli.shell.guest_terminal import run_in_guest
lazy from blixard.domain.vm import VmView
lazy from blixard.execution.vm.agent_link import run_program
lazy from blixard.execution.vm.control import ForkOne, PauseOne, ResumeOne, SnapshotOne, StopOne
lazy from blixard.execution.vm.manager import VmManager
lazy from blixard.execution.vm.service import VmService
lazy from blixard.execution.vm.setup import can_install, install_missing, list_missing
lazy from blixard.infrastructure import ProductionInfrastructureFactory
lazy from blixard.infrastructure.vms import create_hypervisor, find_missing_for_vms, hypervisor_name

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="Set up and manage virtual machines. Use `blixard vms` to list them.")
app.add_group(group, "vm")
group.add_group(vm_group, "image")
VmId = Annotated[
    str,
    argument(metavar="ID", help="Id or id prefix of the VM or its job.", autocompletion=complete_vm_ids),
]
MIB = 1 << 20


@app.command(
    help="List the VMs on this host whose workers use this data directory, oldest first.",
    epilog=examples("vms", "vms --json"),
)
def vms(ctx: Context, as_json: Json = False) -> int:
    invocation = ctx.obj
    found = [item.vm for item in invocation.run(find_vms(vm_directory(invocation)))]
    if as_json:
        print_json(found)
        return 0
    columns = ("ID", "STATE", "MODE", "HEALTH", "JOB", "NAMESPACE", "IMAGE", "SIZE", "OWN", "JOBS", "AGE", "NOTE")
    print_table(columns, [_format_row(vm) for vm in found], state="STATE")
    if not found and not invocation.quiet:
        note("no virtual machines are running; a VM is started when a job requests maximum isolation")
    return 0


def _format_row(vm: VmView) -> tuple[str, ...]:
    return (
        vm.id,
        vm.state,
        vm.mode,
        vm.health,
        vm.job_id or "-",
        vm.namespace or "-",
        vm.image,
        f"{format_size(vm.memory_mb * MIB)}, {plural(vm.vcpus, 'cpu')}{', network' if vm.network else ''}",
        format_size(vm.private_memory) if vm.private_memory else "-",
        str(vm.jobs),
        format_duration(float(round(time.time() - vm.created_at / 1e6))),
        vm.note or "-",
    )


@group.command(
    help="Prepare this host to run jobs in VMs: install missing packages (with apt, as root) or list them, build the "
    "guest image, boot it, save it as a template and test a clone.",
    epilog=examples("vm setup"),
)
def setup(ctx: Context) -> int:
    invocation = ctx.obj
    report = step_reporter(invocation.quiet)
    settings = invocation.config.settings
    if settings.vm.skip:
        raise NotSupportedHere(
            "virtual machines are disabled (SKIP_VM_MANAGER, vm.skip)", hint="unset the setting first"
        )
    if not _install_missing(report, hypervisor_name(settings)):
        return 1
    if reason := find_missing_for_vms(settings):
        raise VmUnavailable(hint=reason)
    print_line(f"image\t{build_image(invocation)}")
    create_hypervisor(settings).info(retry=True)  # updates the cached KVM probe
    for line in invocation.run(check_vms(invocation, report)):
        print_line(line)
    return 0


def _install_missing(report: Callable[[str], None], hypervisor: str) -> bool:
    """Install missing packages, and return False if the user declines.

    Raises ``NotSupportedHere`` with instructions if they must be installed manually.
    """
    packages = ", ".join(sorted({finding.package for finding in list_missing(hypervisor) if finding.package}))
    if packages and can_install() and not confirm(f"Missing packages: {packages}. Install with apt?"):
        note("nothing was installed")
        return False
    installed = install_missing(report, hypervisor=hypervisor)
    print_line(f"host\t{'installed ' + ', '.join(installed) if installed else 'all prerequisites are installed'}")
    return True


@group.command(
    name="exec",
    shape=Shape.WORDS,
    help="Run a command as root in a running VM, alongside its job, and forward the output. Exits with the command's "
    "exit code, 128+n if it is killed by signal n, or 125 if the VM is lost.",
    epilog=examples("vm exec vm_01jd… -- ps aux", "vm exec vm_01jd… -- sh -c 'cat > /tmp/x' < notes.txt"),
)
def execute(ctx: Context, vm_id: VmId) -> int:
    argv: list[str] = ctx.meta.get(TAIL) or []
    if not argv:
        raise InvalidRequest("missing command after `--`", field="command", hint=f"blixard vm exec {vm_id} -- ps aux")
    return _run_program(ctx.obj, vm_id, tuple(argv), terminal=False)


@group.command(
    help="Open a root shell in a running VM, alongside its job. Type `exit` or press Ctrl-D to quit.",
    epilog=examples("vm shell vm_01jd…"),
)
def shell(ctx: Context, vm_id: VmId) -> int:
    return _run_program(ctx.obj, vm_id, ("/bin/sh", "-i"), terminal=sys.stdin.isatty())


def _run_program(invocation: Invocation, vm_id: str, argv: tuple[str, ...], *, terminal: bool) -> int:
    async def run(found: LocalVm) -> int:
        return await run_in_guest(found.client, found.vm.id, argv, terminal=terminal)

    return _run_on_vm(invocation, vm_id, run)


def _run_on_vm(invocation: Invocation, vm_id: str, use: Callable[[LocalVm], Coroutine[object, object, int]]) -> int:
    async def find_and_run() -> int:
        return await use(await find_vm(vm_directory(invocation), vm_id))

    return invocation.run(find_and_run())


@group.command(help="Pause a VM. Its job's timeout keeps running.", epilog=examples("vm pause vm_01jd…"))
def pause(ctx: Context, vm_id: VmId) -> int:
    async def action(found: LocalVm) -> int:
        await found.client.ask(PauseOne(vm=found.vm.id), type(None))
        print_line(f"{found.vm.id}\tpaused")
        return 0

    return _run_on_vm(ctx.obj, vm_id, action)


@group.command(help="Resume a paused VM.", epilog=examples("vm resume vm_01jd…"))
def resume(ctx: Context, vm_id: VmId) -> int:
    async def action(found: LocalVm) -> int:
        await found.client.ask(ResumeOne(vm=found.vm.id), type(None))
        print_line(f"{found.vm.id}\tresumed")
        return 0

    return _run_on_vm(ctx.obj, vm_id, action)


@group.command(
    help="Terminate a VM. If it is running a job, the attempt is lost and the job runs again in another VM.",
    epilog=examples("vm stop vm_01jd…"),
)
def stop(ctx: Context, vm_id: VmId) -> int:
    async def action(found: LocalVm) -> int:
        await found.client.ask(StopOne(vm=found.vm.id), type(None))
        print_line(f"{found.vm.id}\tstopped")
        return 0

    return _run_on_vm(ctx.obj, vm_id, action)


@group.command(
    help="Take a snapshot of a VM for `vm fork` and print its name. The snapshot is kept until the worker exits.",
    epilog=examples("vm snapshot vm_01jd…"),
)
def snapshot(ctx: Context, vm_id: VmId) -> int:
    async def action(found: LocalVm) -> int:
        print_line(await found.client.ask(SnapshotOne(vm=found.vm.id), str))
        return 0

    return _run_on_vm(ctx.obj, vm_id, action)


@group.command(
    help="Start a clone of a VM or snapshot and print its id. You can inspect the clone while the original keeps "
    "running. It receives no jobs and runs until `vm stop` or vm.max_uptime.",
    epilog=examples("vm fork vm_01jd…", "vm fork vm_01jd….1"),
)
def fork(ctx: Context, vm_id: VmId) -> int:
    origin, dot, _ = vm_id.rpartition(".")

    async def action(found: LocalVm) -> int:
        print_line(await found.client.ask(ForkOne(vm=vm_id if dot else found.vm.id), str))
        return 0

    return _run_on_vm(ctx.obj, origin if dot else vm_id, action)


async def check_vms(invocation: Invocation, report: Callable[[str], None]) -> list[str]:
    """Create the default template, run a program in a clone, and return one line per result.

    Raises ``NotSupportedHere``, ``MachineLost`` or an image build error.
    """
    manager = ProductionInfrastructureFactory(invocation.config.settings).create_vm_manager(pool=0)
    service = VmService(manager)
    try:
        await service.start()
        return await _check(manager, report)
    finally:
        await service.shutdown()


async def _check(manager: VmManager, report: Callable[[str], None]) -> list[str]:
    info = await asyncio.to_thread(manager.info)
    lines = [f"hypervisor\t{info.name} {info.version} with {info.accelerator or 'nothing: ' + info.missing}"]
    lines += [f"note\t{text}" for text in info.notes]
    report("booting the image once to save its template")
    template = await manager.prepare()
    lines.append(f"template\t{template.key}")
    started_at = time.monotonic()
    lease = await manager.acquire(manager.default_requirements())
    try:
        ended, out, _ = await run_program(lease.link, ("/usr/bin/python3", "-c", "print(6 * 7)"))
    finally:
        await manager.release(lease, broken=True)
    if ended.code != 0 or out.strip() != b"42":
        raise MachineLost(f"the test command in a new VM exited with code {ended.code} and printed {out!r}")
    lines.append(f"check\tran a command in a new VM in {time.monotonic() - started_at:.2f} s")
    return lines
