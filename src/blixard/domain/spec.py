"""Job specs: the settings that jobs of one type have in common. A spec is stored once and shared by its jobs."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from types import MappingProxyType
from typing import Literal

import msgspec

from blixard.domain.grants import Grants, check_grants
from blixard.domain.image import PIN_FUNCTION, Image, check_image
from blixard.domain.job_limits import Limit, Share, check_limits_and_share
from blixard.domain.payload import CommandPayload, FunctionPayload, Payload, Runtime, get_runtime, required_blobs
from blixard.domain.requirements import Isolation, JobRequirements, check_requirements
from blixard.domain.retry import RetryPolicy, check_retry_policy
from blixard.domain.rules.limits import (
    DEFAULT_MAX_LOST,
    DEFAULT_OUTPUT_BYTES,
    MAX_ENVIRONMENT,
    MAX_GRACE_SECONDS,
    MAX_LABELS,
    MAX_NAME_LENGTH,
    MAX_PRIORITY,
    MAX_SPEC_BYTES,
    MAX_TAGS,
    MAX_TIMEOUT_SECONDS,
    MIB,
    MIN_PROCESS_MEMORY_MB,
    Bounds,
)
from blixard.domain.secret import check_granted_secrets
from blixard.domain.values.json_view import JsonView
from blixard.errors import InvalidRequest, LimitExceeded, unencodable_error

DEFAULT_QUEUE = "default"
MAX_OUTPUT_BYTES = 1024 * MIB
Warmth = bool | Literal["fork", "keep"]
"""Whether jobs reuse a process. With ``"fork"``, each job runs in a fork of it.

With ``"keep"``, the process also survives shared inputs, output files and daemon threads.
"""
_RESERVED_DIRECTORIES = frozenset(
    (
        "",
        *[
            "bin",
            "sbin",
            "lib",
            "lib32",
            "lib64",
            "libx32",
            "usr",
            "etc",
            "dev",
            "proc",
            "sys",
            "run",
            "tmp",
            "work",
            "code",
            "bundle",
        ],
    )
)
"""Reserved top-level directories of every sandbox and VM."""


class JobSpec(msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The code and options of a job. Durations are in seconds, and None means no limit unless stated otherwise.

    - ``timeout``: maximum duration of one attempt.
    - ``heartbeat_timeout``: maximum time between heartbeats.
    - ``expires``: maximum time between the due time and the first start.
    - ``total_timeout``: maximum time from submission, across all attempts.
    - ``grace``: time that a cancelled job has to exit by itself. None selects the worker's default.
    - ``max_output_bytes``: limit on the combined stdout and stderr of one attempt.
    - ``stdin``: whether the submitter sends standard input.
    """

    name: str
    payload: Payload
    queue: str = DEFAULT_QUEUE
    requirements: JobRequirements = JobRequirements()
    retry: RetryPolicy = RetryPolicy()
    timeout: float | None = None
    heartbeat_timeout: float | None = None
    expires: float | None = None
    total_timeout: float | None = None
    grace: float | None = None
    environment: dict[str, str] = {}
    clean_environment: bool = False
    """For Wasm modules: pass only ``environment``, without the variables that identify the job."""
    grants: Grants = Grants()
    secrets: tuple[str, ...] = ()
    """Names of granted secrets. Each becomes an environment variable."""
    tags: tuple[str, ...] = ()
    max_output_bytes: int = DEFAULT_OUTPUT_BYTES
    limits: tuple[Limit, ...] = ()
    share: Share | None = None
    stdin: bool = False
    nice: int = 0
    """The nice value, which lowers the job's CPU priority."""
    warm: Warmth = False
    """Whether jobs with this spec run sequentially in one process. With ``"fork"``, each runs in a fork of it."""
    image: Image | None = None
    """What the job finds installed. None selects the worker's own Python and system."""
    workflow: bool = False
    """Whether the job submits children with the SDK, is suspended while it waits for them, and ends after them."""
    cleanup: bool = False
    """Whether this child of a workflow still runs after the workflow is cancelled or fails. It cannot submit jobs."""
    at_most_once: bool = False
    """Whether the job fails, instead of running again, if a crash or a worker's shutdown interrupts it."""
    wait_for_quota: bool = False
    """Whether a workflow waits, instead of getting ``QuotaExceeded``, while a quota rejects its next child."""

    @property
    def max_lost(self) -> int:
        """The number of lost attempts after which the job still runs again."""
        return 0 if self.at_most_once else self.retry.max_lost

    @property
    def runtime(self) -> Runtime:
        return get_runtime(self.payload)


WHOLE_NUMBERS: Mapping[str, Bounds] = MappingProxyType(
    {
        "max_output_bytes": Bounds(0, MAX_OUTPUT_BYTES),
        "nice": Bounds(0, 19, "CPU priority can only be lowered, not raised"),
        "priority": Bounds(-MAX_PRIORITY, MAX_PRIORITY),
    }
)
"""Bounds of the integer options. ``priority`` is set per job; the others are spec fields."""
_encoder = msgspec.json.Encoder(order="sorted")


def encode_spec(spec: JobSpec) -> str:
    """Encode the spec as canonical JSON, so that equal specs produce identical strings."""
    try:
        return _encoder.encode(spec).decode()
    except TypeError as error:
        raise unencodable_error(error) from None


def spec_digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def get_spec_blobs(spec: JobSpec) -> list[str]:
    """Return the digests of the blobs that the payload and the image need."""
    projects = [spec.payload.bundle] if isinstance(spec.payload, CommandPayload) and spec.payload.bundle else []
    return required_blobs(spec.payload) + projects + ([] if spec.image is None else spec.image.blobs())


def get_secret_names(spec: JobSpec) -> tuple[str, ...]:
    """Return the names of the secrets of the job and of its image's build."""
    return spec.secrets if spec.image is None else (*spec.secrets, *spec.image.secrets)


def get_effective_grants(spec: JobSpec) -> Grants:
    """Return what the job and its image's build access together."""
    if spec.image is None:
        return spec.grants
    own, build = spec.grants, spec.image.grants()
    return msgspec.structs.replace(own, read=(*own.read, *build.read), hosts=(*own.hosts, *build.hosts))


def replace_image(spec: JobSpec, image: Image | str | None) -> JobSpec:
    """Return a copy of the spec with this image or image name, in place of any other."""
    requirements = msgspec.structs.replace(spec.requirements, image=image if isinstance(image, str) else None)
    return msgspec.structs.replace(spec, requirements=requirements, image=None if isinstance(image, str) else image)


def make_image_build_spec(name: str, image: Image, isolation: Isolation = Isolation.STANDARD) -> JobSpec:
    """Return the spec of the job that builds an image for a name and returns its ``ImagePins``."""
    image = msgspec.structs.replace(image, files=None)
    return JobSpec(
        name=f"image build {name}",
        payload=FunctionPayload(function=PIN_FUNCTION),
        image=image,
        requirements=JobRequirements(isolation=isolation),
    )


def check_spec(spec: JobSpec) -> None:
    """Raise ``InvalidRequest`` or ``LimitExceeded`` for the first invalid field."""
    check_text("name", spec.name)
    check_text("queue", spec.queue)
    _check_payload(spec.payload)
    _check_app_supported(spec)
    check_requirements(spec.requirements, spec.runtime)
    check_retry_policy(spec.retry)
    if spec.at_most_once and spec.retry.max_lost not in {0, DEFAULT_MAX_LOST}:
        raise InvalidRequest("at_most_once cannot be combined with max_lost", field="at_most_once", hint="omit one")
    check_grants(spec.grants)
    _check_hosts_supported(spec)
    _check_mounts_supported(spec)
    _check_warm_supported(spec)
    _check_image_supported(spec)
    if spec.workflow and spec.runtime is not Runtime.PYTHON:
        raise InvalidRequest(
            "only a Python function or script can be a workflow",
            field="workflow",
            hint="remove the option, or write a Python workflow that submits the steps",
        )
    if spec.wait_for_quota and not spec.workflow:
        raise InvalidRequest("only a workflow can wait for a quota", field="wait_for_quota", hint="add workflow=True")
    if spec.workflow and spec.cleanup:
        raise InvalidRequest(
            "a cleanup job cannot be a workflow", field="cleanup", hint="submit each step as its own cleanup job"
        )
    if spec.clean_environment and spec.runtime is not Runtime.WASM:
        raise InvalidRequest(
            "only Wasm modules can run without Blixard's environment variables",
            field="clean_environment",
            hint="omit it",
        )
    check_limits_and_share(spec.limits, spec.share)
    _check_timeouts(spec)
    _check_memory(spec)
    for name, bounds in WHOLE_NUMBERS.items():
        if name in JobSpec.__struct_fields__:
            bounds.check(name, getattr(spec, name))
    for field, size, limit in (
        ("tags", len(spec.tags), MAX_TAGS),
        ("environment", len(spec.environment), MAX_ENVIRONMENT),
        ("requirements.labels", len(spec.requirements.labels), MAX_LABELS),
    ):
        if size > limit:
            raise LimitExceeded(f"{field} has {size} entries; the limit is {limit}", field=field)
    for name in spec.environment:
        if not name or "=" in name or "\0" in name or "\0" in spec.environment[name]:
            raise InvalidRequest(f"invalid environment variable name {name!r}", field="environment")
    check_granted_secrets(spec.secrets, spec.environment)
    for tag in spec.tags:
        check_text("tags", tag)
    if (size := len(encode_spec(spec))) > MAX_SPEC_BYTES:
        raise LimitExceeded(f"the job spec is {size} bytes of JSON; the limit is {MAX_SPEC_BYTES}", field="spec")


def _check_memory(spec: JobSpec) -> None:
    memory_mb = spec.requirements.memory_mb
    if memory_mb is not None and memory_mb < MIN_PROCESS_MEMORY_MB and spec.runtime is not Runtime.WASM:
        raise InvalidRequest(
            f"memory_mb is {memory_mb}; a process needs at least {MIN_PROCESS_MEMORY_MB}",
            field="requirements.memory_mb",
        )


def _check_timeouts(spec: JobSpec) -> None:
    for field, value in (
        ("timeout", spec.timeout),
        ("heartbeat_timeout", spec.heartbeat_timeout),
        ("expires", spec.expires),
        ("total_timeout", spec.total_timeout),
    ):
        if value is not None and not 0 < value <= MAX_TIMEOUT_SECONDS:
            raise InvalidRequest(
                f"{field} must be greater than 0 and at most {MAX_TIMEOUT_SECONDS / 86400:g} days, got {value:g} s",
                field=field,
                hint="omit the option for no limit",
            )
    if spec.total_timeout is not None and spec.timeout is not None and spec.timeout > spec.total_timeout:
        raise InvalidRequest(
            f"timeout ({spec.timeout:g} s) is greater than total_timeout ({spec.total_timeout:g} s)",
            field="timeout",
            hint="increase total_timeout, which covers all attempts from the time of submission",
        )
    if spec.grace is not None and not 0 <= spec.grace <= MAX_GRACE_SECONDS:
        raise InvalidRequest(f"grace must be between 0 and {MAX_GRACE_SECONDS:g} s, got {spec.grace:g}", field="grace")


def check_queue(queue: str) -> str:
    """Return the queue name if it is valid, or raise ``InvalidRequest``."""
    check_text("queue", queue)
    return queue


def _check_hosts_supported(spec: JobSpec) -> None:
    """Reject a host allowlist unless the job has its own network stack, as in a sandbox or VM."""
    if not spec.grants.hosts:
        return
    requirements = spec.requirements
    if spec.runtime is Runtime.WASM:
        raise InvalidRequest("Wasm modules do not support sockets", field="grants.hosts", hint="omit it")
    if requirements.isolation is Isolation.MINIMAL:
        raise InvalidRequest(
            "hosts cannot be restricted with minimal isolation, which allows full network access",
            field="grants.hosts",
            hint="use standard or maximum isolation, or omit the hosts",
        )


def _check_mounts_supported(spec: JobSpec) -> None:
    """Raise ``InvalidRequest`` if a granted path cannot be mounted at the requested mount path.

    Only sandboxes and VMs can remap paths, and not over their reserved directories. Wasm modules are exempt because
    they see only preopened directories, by name.
    """
    if spec.runtime is Runtime.WASM:
        return
    for path, mount_path in spec.grants.places.items():
        if spec.requirements.isolation is Isolation.MINIMAL:
            raise InvalidRequest(
                f"{path} cannot be mounted at {mount_path} with isolation minimal",
                field="grants.places",
                hint="use standard or maximum isolation",
            )
        if mount_path.split("/")[1] in _RESERVED_DIRECTORIES:
            raise InvalidRequest(
                f"{path} cannot be mounted at {mount_path}, which is reserved for the job's own files",
                field="grants.places",
                hint="choose another mount path, such as /data",
            )


def _check_app_supported(spec: JobSpec) -> None:
    """Raise ``InvalidRequest`` if a job of an installed app has an option that needs a private process."""
    needs, grants = spec.requirements, spec.grants
    if needs.app is None:
        return
    check_text("requirements.app", needs.app)
    for field, option, is_set in (
        ("payload", "uploaded code", not isinstance(spec.payload, FunctionPayload) or spec.payload.bundle),
        ("requirements.isolation", f"isolation {needs.isolation}", needs.isolation is not Isolation.MINIMAL),
        ("requirements.cpus", "cpus", needs.cpus),
        ("requirements.memory_mb", "memory_mb", needs.memory_mb),
        ("image", "image", spec.image or needs.image),
        ("environment", "env", spec.environment),
        ("grants.read", "allow_read", grants.read),
        ("grants.write", "allow_write", grants.write),
        ("grants.hosts", "allow_net", grants.hosts or grants.network),
        *((name, name, getattr(spec, name)) for name in ("secrets", "warm", "nice", "stdin")),
    ):
        if is_set:
            raise app_option_error(option, field)


def app_option_error(option: str, field: str) -> InvalidRequest:
    return InvalidRequest(
        f"{option} is not available in an installed app, whose jobs share the application's processes",
        field=field,
        hint="remove the option, or declare the function on a second App without installed=True",
    )


def _check_warm_supported(spec: JobSpec) -> None:
    """Raise ``InvalidRequest`` if ``warm`` is set for a job that can never reuse a process."""
    if not spec.warm:
        return
    if not isinstance(spec.payload, FunctionPayload):
        raise InvalidRequest(
            "only Python functions can be kept warm; a script, command or module restarts for each job",
            field="warm",
            hint="specify a function, as in tool.py:main, or omit warm",
        )
    if spec.requirements.isolation is Isolation.MAXIMUM or spec.requirements.vm_mode is not None:
        raise InvalidRequest(
            "warm is not supported in a virtual machine",
            field="warm",
            hint="use standard isolation without a virtual machine, or omit warm",
        )


def _check_image_supported(spec: JobSpec) -> None:
    """Raise ``InvalidRequest`` if the image is invalid, or if this kind of job cannot have it."""
    image, needs = spec.image, spec.requirements
    if image is None:
        if isinstance(spec.payload, CommandPayload) and spec.payload.bundle is not None:
            raise InvalidRequest("a command can have a bundle only with an image", field="payload.bundle")
        return
    check_image(image)
    if spec.runtime is Runtime.WASM:
        raise InvalidRequest("images are not supported for Wasm modules", field="image", hint="remove the image")
    if image.files is not None:
        raise InvalidRequest(
            "only persistent sandboxes can start from a snapshot",
            field="image.files",
            hint="use an image without files, and pass them as inputs",
        )
    if needs.isolation is Isolation.MINIMAL and not image.if_missing:
        raise InvalidRequest(
            "an image requires a sandbox",
            field="image",
            hint="install the packages in the worker's Python, and omit --with or the image; or use standard "
            "isolation on a host that supports it",
        )
    if needs.in_vm and needs.image is not None and not image.if_missing:
        raise InvalidRequest(
            f"packages cannot be added to the VM image {needs.image}",
            field="image",
            hint="specify either packages or a VM image",
        )


def describe_ineffective(spec: JobSpec, *, has_inputs: bool) -> list[str]:
    """Return a warning if the job cannot use ``warm``, which affects only its speed."""
    warnings = []
    if spec.warm and (cause := _get_cold_start_reason(spec)):
        warnings.append(f"warm is ignored: a job {cause} always runs in a new process")
    elif spec.warm and spec.warm != "keep" and has_inputs:
        warnings.append(
            "warm is ignored: a job with input files always runs in a new process; "
            'warm="keep" (--warm=keep) reuses it for jobs with the same files'
        )
    return warnings


def check_applicable(spec: JobSpec, run_at: int | None, now: int) -> None:
    """Raise ``InvalidRequest`` if an option cannot apply to a job that is submitted ``now``, in microseconds.

    This is not part of ``check_spec``, because the stored schedules of older releases may have such options.
    """
    if spec.grants.network and spec.runtime is Runtime.WASM:
        raise InvalidRequest("Wasm modules do not support sockets", field="grants.network", hint="omit allow_net")
    if run_at is not None and spec.total_timeout is not None and run_at - now >= spec.total_timeout * 1e6:
        raise InvalidRequest(
            f"total_timeout ({spec.total_timeout:g} s) counts from submission, and ends before run_at",
            field="total_timeout",
            hint="increase it, or use timeout or expires instead",
        )


def _get_cold_start_reason(spec: JobSpec) -> str | None:
    if spec.stdin:
        return "that reads standard input"
    if spec.grants.here is not None and spec.requirements.isolation is Isolation.MINIMAL:
        return "with relative granted paths and minimal isolation"
    return "that may write to its working directory" if spec.grants.here in spec.grants.write else None


def check_text(field: str, value: str) -> None:
    """Raise ``InvalidRequest`` for a name that is empty, too long, or has unprintable characters."""
    if not 1 <= len(value) <= MAX_NAME_LENGTH:
        raise InvalidRequest(
            f"{field} must be 1 to {MAX_NAME_LENGTH} characters long, got {len(value)}",
            field=field,
            hint="use a shorter value" if value else "omit the option, or provide a non-empty value",
        )
    if not value.isprintable():
        raise InvalidRequest(f"{field} {value!r} contains unprintable characters", field=field)


def _check_payload(payload: Payload) -> None:
    match payload:
        case CommandPayload(argv=argv) if not argv or not argv[0] or any("\0" in a for a in argv):
            raise InvalidRequest("the command must start with a program name", field="payload.argv")
        case FunctionPayload(function=function):
            module, _, name = function.partition(":")
            if not all(part.isidentifier() for part in [*module.split("."), *name.split(".")]):
                raise InvalidRequest(f"{function!r} is not of the form module:function", field="payload.function")
