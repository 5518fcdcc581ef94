"""What a workflow may ask for on behalf of a child: never more than it has itself."""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Iterator, Sequence

import msgspec

from blixard.domain.grants import Grants, InputFile
from blixard.domain.identifiers.ids import TURN_TAG
from blixard.domain.image import Image, get_url_host, parse_packages, parse_requirements
from blixard.domain.job import NewJob
from blixard.domain.network.host import PIP, credential_name
from blixard.domain.payload import Encoding, FunctionPayload, required_blobs
from blixard.domain.requirements import STRENGTH, Isolation, JobRequirements
from blixard.domain.spec import JobSpec, get_effective_grants, get_secret_names
from blixard.errors import Forbidden, InvalidRequest

_UNAVAILABLE = {
    "input": (
        "add it to the workflow's own input, and pass it on by its path there, such as input=['model']; use "
        "input=[handle] for the files that another child wrote to out/"
    ),
    "unique_key": "a workflow submits each call only once; set unique_key on the workflow itself",
    "encoding": "set encoding='pickle' on the workflow, or pass the handle to a child that has this encoding",
    "stdin": "pass the data as an argument",
    "max_in_flight": "omit this option; use limits=[...] to limit concurrency",
    "timeout": "use asyncio.wait_for(handle.result_async(), seconds), or set total_timeout on the child",
    "stream": "return the values as the child's result",
}

_DESCRIPTIONS = {
    "input": "uploading input files",
    "encoding": "reading a pickled result without encoding='pickle'",
    "timeout": "waiting with a timeout",
    "stream": "stream()",
}


def unsupported_feature_error(field: str) -> InvalidRequest:
    """Return the error for a feature that a workflow cannot use."""
    what = _DESCRIPTIONS.get(field, field)
    return InvalidRequest(f"{what} is not available inside a workflow", field=field, hint=_UNAVAILABLE[field])


def excess_permission_error(child: str, wanted: str, option: str) -> Forbidden:
    return Forbidden(
        f"{child} requests {wanted}, which its workflow does not have",
        hint=f"add {option} to the workflow's options, or change the child's",
    )


def check_inputs(parent: Sequence[InputFile], jobs: Sequence[NewJob]) -> None:
    """Raise ``InvalidRequest`` if a child has an input whose content is not that of one of the parent's inputs."""
    if not {item.key for job in jobs for item in job.inputs} <= {item.key for item in parent}:
        raise unsupported_feature_error("input")


def resolve_child_spec(parent: JobSpec, priority: int, spec: JobSpec, jobs: Sequence[NewJob]) -> JobSpec:
    """Return the children's spec with the parent's code, share and environment.

    Raises ``Forbidden`` or ``InvalidRequest``.
    """
    bundle = next(iter(required_blobs(parent.payload)), None)
    if not isinstance(spec.payload, FunctionPayload) or spec.payload.bundle not in {None, bundle}:
        raise Forbidden("a workflow can submit only functions from its own code")
    if any(job.arguments_blob is not None for job in jobs):
        raise Forbidden("a workflow cannot pass blobs to its children")
    if TURN_TAG in spec.tags:
        raise Forbidden(f"a workflow cannot use the tag {TURN_TAG}, which hides jobs from listings")
    if spec.stdin:
        raise unsupported_feature_error("stdin")
    if any(job.unique for job in jobs):
        raise unsupported_feature_error("unique_key")
    if spec.payload.encoding is not Encoding.PICKLE and any(
        item.encoding is Encoding.PICKLE for job in jobs for item in job.results
    ):
        raise InvalidRequest(
            f"{spec.name} cannot receive a pickled result, because loading it can run code from the job that wrote it",
            field="encoding",
            hint="set encoding='pickle' on both functions",
        )
    highest = max((job.priority for job in jobs), default=0)
    if highest > max(priority, 0):
        raise excess_permission_error(spec.name, f"priority {highest}", f"priority={highest}")
    for wanted, option in find_excess(parent, spec):
        raise excess_permission_error(spec.name, wanted, option)
    if spec.requirements.app is not None:
        return msgspec.structs.replace(spec, share=parent.share)
    if parent.requirements.app is not None:
        raise InvalidRequest(
            f"{spec.name} needs uploaded code, which the workflow of an installed app does not have",
            field="function",
            hint="submit it from a child job of the installed app",
        )
    payload = msgspec.structs.replace(spec.payload, bundle=bundle)
    # An image declared in a script header is part of the code, which the child shares.
    has_header = parent.image is not None and parent.image.if_missing and spec.requirements.image is None
    image = spec.image or (parent.image if has_header else None)
    environment = parent.environment | spec.environment
    return msgspec.structs.replace(spec, payload=payload, share=parent.share, image=image, environment=environment)


def check_lock(parent: JobSpec, spec: JobSpec, lock: str | None) -> None:
    """Raise ``Forbidden`` if the child's image names a blob other than the parent's own or ``lock``."""
    allowed = [] if parent.image is None else parent.image.blobs()
    allowed += [] if lock is None else [hashlib.sha256(lock.encode()).hexdigest()]
    if spec.image is not None and not set(spec.image.blobs()) <= set(allowed):
        raise Forbidden(
            f"the image of {spec.name} references a blob, which a workflow cannot pass to its children",
            hint="set lock to a file bundled with the workflow, or use a named image",
        )


def check_downloads(parent: JobSpec, spec: JobSpec, lock: str | None) -> None:
    """Raise ``Forbidden`` if the child's build could request URLs of the workflow's choice that the workflow cannot.

    Such a build inherits no access: neither that of the workflow's own build, nor the worker's index.
    """
    image = spec.image
    if image is None:
        return
    own = parent.image or Image()
    lines = parse_packages(package for package in image.packages if package not in own.packages)
    has_new_files = bool(image.requirements) and (image.lock, image.requirements) != (own.lock, own.requirements)
    if lock is not None and image.lock != own.lock and not has_new_files:
        lines += parse_requirements(lock)
    # A backslash ends the host for uv, but not for urlsplit.
    hosts = [get_url_host(line.url.replace("\\", "/")) for line in lines if line.url]
    hosts += [PIP] * (has_new_files and image.index is None)
    if not hosts and not has_new_files:
        return
    wanted = image.grants()
    if PIP not in parent.grants.hosts:  # Otherwise, the build reaches no other host than the workflow does.
        wanted = msgspec.structs.replace(wanted, hosts=(*wanted.hosts, *hosts))
    is_unconfined = parent.requirements.isolation is Isolation.MINIMAL
    for excess, option in _find_excess_access(
        parent.secrets, parent.grants, image.secrets, wanted, is_unconfined=is_unconfined
    ):
        raise excess_permission_error(spec.name, f"{excess} to build its image", option)


def resolve_granted_path(grants: Grants, path: str) -> str | None:
    """Return the absolute form that a child's path had for its parent's submitter, or None if that is unknown."""
    if path.startswith("/") or (grants.here is not None and not path.startswith("~")):
        return posixpath.normpath(posixpath.join(grants.here or "/", path))
    ending = posixpath.normpath(posixpath.join("/", path.partition("/")[2] if path.startswith("~") else path))
    found = {own for own in (*grants.read, *grants.write) if own.endswith(ending)}
    return found.pop() if len(found) == 1 else None


def find_excess(parent: JobSpec, child: JobSpec) -> Iterator[tuple[str, str]]:
    """Yield each permission that the parent lacks, with the option that would grant it."""
    if _isolation_rank(child.requirements) < _isolation_rank(parent.requirements):
        level = child.requirements.isolation
        yield f"the weaker isolation {level}", f"isolation='{level}' without vm_mode"
    if child.share not in {None, parent.share}:
        yield "another share", f"share={child.share!r}"
    is_unconfined = parent.requirements.isolation is Isolation.MINIMAL
    yield from _find_excess_access(
        parent.secrets, parent.grants, child.secrets, child.grants, is_unconfined=is_unconfined
    )
    if child.image is not None:
        # A child's build inherits the parent's build access only if it uses the same index and registry. Different
        # build commands could reach the allowed hosts, or replace the interpreter that uv runs with the index password.
        own, image = parent.image, child.image
        is_same_source = (
            own is not None
            and (own.index, own.base) == (image.index, image.base)
            and image.commands in ((), own.commands)
        )
        secrets, grants = (
            (get_secret_names(parent), get_effective_grants(parent))
            if is_same_source
            else (parent.secrets, parent.grants)
        )
        for wanted, option in _find_excess_access(
            secrets, grants, image.secrets, image.grants(), is_unconfined=is_unconfined
        ):
            yield f"{wanted} to build its image", option


def _find_excess_access(
    secrets: Sequence[str], grants: Grants, wanted_secrets: Sequence[str], wanted: Grants, *, is_unconfined: bool
) -> Iterator[tuple[str, str]]:
    for name in wanted_secrets:
        if name not in secrets:
            yield f"the secret {name}", f"secrets=[{name!r}]"
    for host in wanted.hosts:
        # A proxied credential is a secret, so network access does not imply it.
        if host not in grants.hosts and (credential_name(host) or not (grants.network or is_unconfined)):
            yield f"access to {host}", f"allow_net=[{host!r}]"
    if not is_unconfined:
        yield from _find_excess_grants(grants, wanted)


def _find_excess_grants(parent: Grants, child: Grants) -> Iterator[tuple[str, str]]:
    # Paths are compared whole, not by prefix, because a job could plant a symlink inside a granted directory.
    for path in child.write:
        if path not in parent.write:
            yield f"write access to {path}", f"allow_write=[{path!r}]"
    for path in child.read:
        if path not in parent.read and path not in parent.write:
            yield f"read access to {path}", f"allow_read=[{path!r}]"
    if child.here not in {None, parent.here}:
        yield f"paths relative to {child.here}", "the same relative paths"
    if child.network and not parent.network:
        yield "full network access", "allow_net=True"


def _isolation_rank(needs: JobRequirements) -> tuple[int, bool]:
    return STRENGTH[needs.isolation], needs.isolation is Isolation.STANDARD and needs.vm_mode is not None
