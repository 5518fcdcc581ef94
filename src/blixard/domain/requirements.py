"""The requirements that a job places on its worker."""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping

import msgspec

from blixard.domain.job_limits import check_key
from blixard.domain.payload import Runtime
from blixard.domain.rules.limits import MAX_CPUS, MAX_LABELS, MAX_MEMORY_MB, MAX_RESOURCE_AMOUNT, MAX_RESOURCES, WireInt
from blixard.domain.values.json_view import JsonView
from blixard.errors import ConfigError, InvalidRequest


class Isolation(enum.StrEnum):
    """Isolation levels, from weakest to strongest. A host rejects a level it cannot provide; it never downgrades."""

    MINIMAL = "minimal"
    STANDARD = "standard"
    MAXIMUM = "maximum"


class WorkerType(enum.StrEnum):
    PROCESS = "process"
    WASM = "wasm"
    MICROVM = "microvm"


class VmMode(enum.StrEnum):
    """How a job uses a virtual machine."""

    EPHEMERAL = "ephemeral"
    """A fresh VM for one job, destroyed afterward. Always used at isolation maximum."""
    SERVICE = "service"
    """A VM that runs jobs of one namespace sequentially until it is recycled. A variant of isolation standard."""


STRENGTH = {isolation: strength for strength, isolation in enumerate(Isolation)}
IMAGE_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,127}")
"""Name or digest of a guest image."""
DEFAULT_ISOLATION_VARIABLE = "BLIXARD_SANDBOX__DEFAULT_ISOLATION"
WITHOUT_SANDBOX = (
    "for trusted code, use minimal isolation, which does not require a sandbox: "
    f"submit it with {DEFAULT_ISOLATION_VARIABLE}=minimal"
)
ANY_VALUE = "*"
RESOURCE_NAME = re.compile(r"(?!cpus$|memory$|memory_mb$)[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


class JobRequirements(
    msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """The isolation, labels and resources that a job needs.

    ``cpus`` and ``memory_mb`` are both enforced as limits and used for placement. With None, the worker's defaults
    apply and the job fits on any worker.
    """

    isolation: Isolation = Isolation.STANDARD
    worker_types: tuple[WorkerType, ...] = ()
    """Acceptable worker types. If not empty, it must include the type that the runtime and isolation require."""
    labels: dict[str, str] = {}
    """Labels that the worker must have, with matching values. ``*`` matches any value."""
    prefers: dict[str, str] = {}
    """Preferred labels. Workers that have them all can claim the job first; others must wait two seconds."""
    resources: dict[str, WireInt] = {}
    """Custom worker resources, such as ``gpu`` or ``license``, that the job holds while it runs."""
    sticky: str | None = None
    """Affinity key. The job goes to the key's last worker, unless that is gone or stays full for two seconds."""
    cpus: float | None = None
    memory_mb: int | None = None
    image: str | None = None
    """A named image, which the server replaces with ``JobSpec.image``, or the name or digest of a VM's guest image."""
    vm_mode: VmMode | None = None
    """``service`` requires isolation standard. None means ``ephemeral`` at isolation maximum, and otherwise no VM."""
    app: str | None = None
    """The installed app whose workers run the job, in their own processes and without a sandbox."""

    @property
    def in_vm(self) -> bool:
        return self.isolation is Isolation.MAXIMUM or self.vm_mode is not None


def select_worker_type(runtime: Runtime, isolation: Isolation, vm_mode: VmMode | None = None) -> WorkerType:
    """Return the worker type that provides this runtime and isolation (see the table in docs/architecture.md)."""
    if isolation is Isolation.MAXIMUM or vm_mode is not None:
        return WorkerType.MICROVM
    return WorkerType.WASM if runtime is Runtime.WASM else WorkerType.PROCESS


def check_requirements(requirements: JobRequirements, runtime: Runtime) -> None:
    """Raise ``InvalidRequest`` naming the field if no worker could ever satisfy these requirements."""
    _check_vm(requirements)
    needed = select_worker_type(runtime, requirements.isolation, requirements.vm_mode)
    if len(set(requirements.worker_types)) != len(requirements.worker_types):
        raise InvalidRequest("worker_types contains a duplicate", field="requirements.worker_types")
    if requirements.worker_types and needed not in requirements.worker_types:
        raise InvalidRequest(
            f"{runtime} jobs with {requirements.isolation} isolation require {needed} workers, which worker_types "
            f"{[str(t) for t in requirements.worker_types]} excludes",
            field="requirements.worker_types",
            hint=f"omit worker_types, or add {needed!r}",
        )
    if requirements.cpus is not None and not 0 < requirements.cpus <= MAX_CPUS:
        raise InvalidRequest(
            f"cpus must be greater than 0 and at most {MAX_CPUS:g}, got {requirements.cpus}", field="requirements.cpus"
        )
    if requirements.memory_mb is not None and not 0 < requirements.memory_mb <= MAX_MEMORY_MB:
        raise InvalidRequest(
            f"memory_mb must be between 1 and {MAX_MEMORY_MB}, got {requirements.memory_mb}",
            field="requirements.memory_mb",
        )
    _check_preferences(requirements)


def _check_preferences(requirements: JobRequirements) -> None:
    if len(requirements.prefers) > MAX_LABELS:
        raise InvalidRequest(
            f"prefers has {len(requirements.prefers)} labels; the limit is {MAX_LABELS}", field="requirements.prefers"
        )
    for name in requirements.prefers:
        if name in requirements.labels:
            raise InvalidRequest(
                f"the label {name} is both required and preferred",
                field="requirements.prefers",
                hint="put the label in either labels (required) or prefers (preferred)",
            )
    if requirements.sticky is not None:
        check_key("requirements.sticky", requirements.sticky)
    check_resources(requirements.resources, field="requirements.resources")


def check_resources(resources: Mapping[str, int], *, field: str) -> None:
    """Raise ``InvalidRequest`` for an invalid resource name or amount."""
    if len(resources) > MAX_RESOURCES:
        raise InvalidRequest(f"{field} has {len(resources)} entries; the limit is {MAX_RESOURCES}", field=field)
    for name, amount in resources.items():
        if not RESOURCE_NAME.fullmatch(name):
            raise InvalidRequest(
                f"invalid resource name {name!r}",
                field=field,
                hint=(
                    "use 1 to 64 letters, digits, dots, dashes and underscores; cpus and memory are separate options"
                ),
            )
        if not 1 <= amount <= MAX_RESOURCE_AMOUNT:
            raise InvalidRequest(
                f"{field}: {name} must be between 1 and {MAX_RESOURCE_AMOUNT}, got {amount}", field=field
            )


def _check_vm(requirements: JobRequirements) -> None:
    mode, isolation = requirements.vm_mode, requirements.isolation
    if mode is VmMode.SERVICE and isolation is not Isolation.STANDARD:
        raise InvalidRequest(
            f"vm_mode service requires isolation standard, but the job requests isolation {isolation}",
            field="requirements.vm_mode",
            hint="omit vm_mode: maximum isolation already runs each job in a fresh VM",
        )
    if mode is VmMode.EPHEMERAL and isolation is not Isolation.MAXIMUM:
        raise InvalidRequest(
            f"vm_mode ephemeral requires isolation maximum, but the job requests isolation {isolation}",
            field="requirements.vm_mode",
            hint="use isolation maximum",
        )
    if requirements.image is not None:
        check_image_name(requirements.image)
        if isolation is Isolation.MINIMAL:
            raise InvalidRequest(
                "an image requires a sandbox", field="requirements.image", hint="use standard or maximum isolation"
            )


def check_image_name(name: str, *, field: str = "requirements.image") -> str:
    """Return the name if it is valid, or raise ``InvalidRequest``."""
    if not IMAGE_NAME.fullmatch(name):
        raise InvalidRequest(
            f"{name[:200]!r} is not a valid image name",
            field=field,
            hint="to use a container image, pass --base, or blixard.Image(base=…)"
            if ":" in name or "/" in name
            else "use up to 128 lowercase letters, digits, dots, dashes and underscores",
        )
    return name


def check_may_run_apps(minimum: Isolation) -> None:
    """Raise ``ConfigError`` if a worker with this minimum may not run an installed app or Celery tasks."""
    if minimum is not Isolation.MINIMAL:
        raise ConfigError(
            f"sandbox.minimum_isolation is {minimum}, but this worker runs its jobs without a sandbox",
            hint="set BLIXARD_SANDBOX__MINIMUM_ISOLATION=minimal for this worker",
        )


def check_policy(requirements: JobRequirements, minimum: Isolation) -> None:
    """Raise ``InvalidRequest`` if the job requests weaker isolation than the server's minimum."""
    if STRENGTH[requirements.isolation] < STRENGTH[minimum]:
        raise InvalidRequest(
            f"the job requests isolation {requirements.isolation}, but this server requires at least {minimum} "
            "(sandbox.minimum_isolation)",
            field="requirements.isolation",
            hint=f"submit the job with isolation {minimum}",
        )
