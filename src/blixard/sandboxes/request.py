"""Validation of requests to create or change a sandbox."""

from __future__ import annotations

import msgspec

from blixard.domain.grants import Grants, check_grants, check_input_paths
from blixard.domain.identifiers.ids import SANDBOX_ID_PREFIX, check_id
from blixard.domain.image import Image, check_image
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation, check_policy
from blixard.domain.rules.limits import KIB, MAX_TIMEOUT_SECONDS
from blixard.domain.rules.namespaces import SharedGrants
from blixard.domain.rules.options import fill_spec
from blixard.domain.spec import JobSpec, check_spec
from blixard.errors import InvalidRequest
from blixard.execution.backends.sandbox.plan import WORK
from blixard.protocol.boxes import KEEP_FOREVER, MAX_KEEP_SECONDS, CreateSandboxRequest, check_supported

AGENT_OUTPUT_BYTES = 64 * KIB
"""Limit on the sandbox agent's own output, which goes to the host's log."""
MIN_IDLE_SECONDS = 1.0


def to_job_spec(request: CreateSandboxRequest) -> JobSpec:
    """Convert the request to a job spec, so that it can be validated and run like a job."""
    spec = JobSpec(
        name="sandbox",
        payload=FunctionPayload(function="blixard.sandboxes.agent.keeper:keep"),
        environment=request.environment,
        grants=request.grants,
        max_output_bytes=AGENT_OUTPUT_BYTES,
    )
    return fill_spec(spec, msgspec.structs.asdict(request) | {"image": get_build_image(request)})


def get_build_image(request: CreateSandboxRequest) -> Image | None:
    """Return the image without its files. A snapshot of a sandbox that has no image consists of files alone."""
    if not isinstance(request.image, Image):
        return None
    image = msgspec.structs.replace(request.image, files=None)
    return None if request.image.files is not None and image == Image() else image


def check_request(request: CreateSandboxRequest, minimum: Isolation) -> None:
    """Raise ``InvalidRequest`` if a request to create a sandbox is invalid or below the ``minimum`` isolation."""
    if not check_id(request.id).startswith(SANDBOX_ID_PREFIX):
        raise InvalidRequest(f"invalid sandbox id {request.id!r}: it must start with box_", field="id")
    if request.name is not None and check_id(request.name, field="name").startswith(SANDBOX_ID_PREFIX):
        raise InvalidRequest(
            "names cannot start with box_, which is reserved for ids", field="name", hint="choose another name"
        )
    check_supported(request.isolation)
    if isinstance(request.image, Image):
        check_image(request.image)
    check_durations(request)
    if request.work_mount not in (None, WORK):
        check_grants(Grants(write=(WORK,), places={WORK: str(request.work_mount)}))
    check_input_paths([file.path for file in request.inputs])
    if any(file.is_directory for file in request.inputs):
        raise InvalidRequest("a sandbox's inputs must be files", field="inputs", hint="list the directory's files")
    check_policy(check_permissions(request).requirements, minimum)


def check_permissions(request: CreateSandboxRequest) -> JobSpec:
    """Return the request as a spec. Raise ``InvalidRequest`` if its grants or secrets are invalid for a sandbox."""
    if request.grants.here is not None:
        raise InvalidRequest("a sandbox has its own working directory", field="grants.here", hint="omit it")
    if request.isolation is Isolation.MAXIMUM and request.grants.write:
        raise InvalidRequest(
            "a sandbox with maximum isolation cannot write to the host's files",
            field="grants.write",
            hint="grant read access, and copy the results out of the sandbox",
        )
    spec = to_job_spec(request)
    check_spec(spec)
    return spec


def drop_revoked(request: CreateSandboxRequest, allowed: SharedGrants) -> CreateSandboxRequest:
    """Return the request without the grants that are not allowed, and without an image whose build needs any."""
    image = request.image
    if isinstance(image, Image) and allowed.find_denied_permission(request.isolation, image.grants()):
        image = None
    return msgspec.structs.replace(request, grants=allowed.restrict(request.grants), image=image)


def check_durations(request: CreateSandboxRequest) -> None:
    """Raise ``InvalidRequest`` if a duration is out of range."""
    for field, value, minimum, maximum in (
        ("idle_timeout", request.idle_timeout, MIN_IDLE_SECONDS, MAX_TIMEOUT_SECONDS),
        ("pause_after", request.pause_after, MIN_IDLE_SECONDS, MAX_TIMEOUT_SECONDS),
        ("keep", None if request.keep == KEEP_FOREVER else request.keep, 0.0, MAX_KEEP_SECONDS),
    ):
        if value is not None and not minimum <= value <= maximum:
            raise InvalidRequest(
                f"{field} must be between {minimum:g} and {maximum:g} seconds, got {value:g}", field=field
            )
