"""The options of a child from ``current_job().submit``: it takes those that it declares, and inherits the others.

The parent's code is untrusted, so an option that would give the child more than the parent has is refused.
"""

from __future__ import annotations

import msgspec
from msgspec import UNSET, UnsetType

from blixard.domain.dependency import Dependency
from blixard.domain.grants import Grants
from blixard.domain.identifiers.ids import TURN_TAG
from blixard.domain.image import Image
from blixard.domain.job import NewJob
from blixard.domain.job_limits import Limit, Share
from blixard.domain.payload import Encoding, FunctionPayload
from blixard.domain.requirements import Isolation, VmMode
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.ignored_options import find_overridden, stored_options
from blixard.domain.rules.limits import DEFAULT_MAX_LOST, WireInt
from blixard.domain.rules.options import fill_spec
from blixard.domain.rules.workflow_children import find_excess, resolve_granted_path
from blixard.domain.spec import JobSpec, Warmth, check_spec
from blixard.errors import InvalidRequest, UnsafeRun


class GrantedPath(msgspec.Struct, frozen=True, array_like=True):
    """A path as it was declared, possibly relative, and its mount path."""

    path: str
    place: str | None


class ChildOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options that a child declares. One that is ``UNSET`` is inherited."""

    name: str | UnsetType | None = UNSET
    queue: str | UnsetType = UNSET
    retry: RetryPolicy | UnsetType = UNSET
    at_most_once: bool | UnsetType = UNSET
    timeout: float | UnsetType | None = UNSET
    heartbeat_timeout: float | UnsetType | None = UNSET
    expires: float | UnsetType | None = UNSET
    total_timeout: float | UnsetType | None = UNSET
    grace: float | UnsetType | None = UNSET
    labels: dict[str, str] | UnsetType = UNSET
    prefers: dict[str, str] | UnsetType = UNSET
    resources: dict[str, WireInt] | UnsetType = UNSET
    sticky: str | UnsetType | None = UNSET
    cpus: float | UnsetType | None = UNSET
    memory_mb: int | UnsetType | None = UNSET
    nice: int | UnsetType = UNSET
    warm: Warmth | UnsetType = UNSET
    max_output_bytes: int | UnsetType = UNSET
    priority: WireInt | UnsetType = UNSET
    isolation: Isolation | UnsetType = UNSET
    vm_mode: VmMode | UnsetType | None = UNSET
    image: Image | str | UnsetType | None = UNSET
    secrets: tuple[str, ...] | UnsetType = UNSET
    allow_read: tuple[GrantedPath, ...] | UnsetType = UNSET
    allow_write: tuple[GrantedPath, ...] | UnsetType = UNSET
    allow_net: bool | tuple[str, ...] | UnsetType = UNSET
    share: Share | None = None
    # These add to those of the parent.
    env: dict[str, str] = {}
    limits: tuple[Limit, ...] = ()
    tags: tuple[str, ...] = ()
    # These are never inherited.
    run_at: WireInt | None = None
    delay: float | None = None
    after: tuple[Dependency, ...] = ()


def child_option_error(child: str, field: str | None, problem: str, hint: str | None) -> UnsafeRun:
    return UnsafeRun(f"the child job {child} {problem}", field=field, hint=hint)


def apply_child_options(inherited: JobSpec, options: ChildOptions) -> JobSpec:
    """Return the inherited spec with the declared options, for ``check_child_spec``. Raises ``UnsafeRun``."""
    values = {name: value for name, value in msgspec.structs.asdict(options).items() if value is not UNSET}
    values["limits"] = tuple(dict.fromkeys((*inherited.limits, *options.limits)))
    values["tags"] = inherited.tags + tuple(tag for tag in options.tags if tag not in inherited.tags)
    values["share"] = options.share or inherited.share
    if options.at_most_once is True and options.retry is UNSET:
        values["retry"] = msgspec.structs.replace(inherited.retry, max_lost=DEFAULT_MAX_LOST)
    if isinstance(options.image, Image):
        declared = msgspec.json.decode(msgspec.json.encode({"image": values.pop("image")}))
        if find_overridden(declared, stored_options(inherited), ""):
            hint = "declare the same image on the parent, or use a named image"
            raise child_option_error(inherited.name, "image", "cannot build an image of its own", hint)
    spec = msgspec.structs.replace(
        fill_spec(inherited, values),
        name=options.name or inherited.name,
        environment=inherited.environment | options.env,
        grants=_declare_grants(inherited, options),
    )
    if options.allow_net is False and spec.requirements.isolation is Isolation.MINIMAL:
        problem = "has no sandbox, so allow_net=False cannot be enforced"
        raise child_option_error(spec.name, "allow_net", problem, 'declare it with isolation="standard"')
    return spec


def _declare_grants(inherited: JobSpec, options: ChildOptions) -> Grants:
    own = inherited.grants
    paths: list[tuple[str, ...]] = []
    places: dict[str, str] = {}
    for option, declared, kept in (
        ("allow_read", options.allow_read, own.read),
        ("allow_write", options.allow_write, own.write),
    ):
        found = {path: own.places.get(path) for path in kept} if declared is UNSET else {}
        for item in declared or ():
            if (path := resolve_granted_path(own, item.path)) is None:
                raise _excess_error(inherited.name, f"access to {item.path}", f"{option}=[{item.path!r}]")
            found[path] = item.place
        paths.append(tuple(found))
        places |= {path: place for path, place in found.items() if place is not None}
    grants = msgspec.structs.replace(own, read=paths[0], write=paths[1], places=places)
    if (allowed := options.allow_net) is UNSET:
        return grants
    return msgspec.structs.replace(grants, network=allowed is True, hosts=allowed if isinstance(allowed, tuple) else ())


def check_child_spec(parent: JobSpec, child: JobSpec) -> None:
    """Raise ``UnsafeRun`` if the child's spec, with its image resolved, is invalid or has more than the parent's."""
    for wanted, option in find_excess(parent, child):
        raise _excess_error(child.name, wanted, option)
    if _is_pickled(child) and not _is_pickled(parent):  # Reading such a result runs code that the job chooses.
        raise _excess_error(child.name, "the encoding pickle", "encoding='pickle'")
    if TURN_TAG in child.tags and TURN_TAG not in parent.tags:
        raise child_option_error(child.name, "tags", f"cannot use the tag {TURN_TAG}", "choose another tag")
    _check_at_most(child.name, "timeout", child.timeout, parent.timeout)
    _check_at_most(child.name, "cpus", child.requirements.cpus, parent.requirements.cpus)
    _check_at_most(child.name, "memory_mb", child.requirements.memory_mb, parent.requirements.memory_mb)
    try:
        check_spec(child)
    except InvalidRequest as error:
        problem = f"cannot combine its options with those that it inherits: {error.message}"
        raise child_option_error(child.name, error.field, problem, error.hint) from None


def make_child_job(child: str, parent_priority: int, options: ChildOptions) -> NewJob:
    """Return a job with the declared options that are not part of a spec. Raises ``UnsafeRun``."""
    priority = parent_priority if options.priority is UNSET else options.priority
    _check_at_most(child, "priority", priority, parent_priority)
    return NewJob(priority=priority, run_at=options.run_at, delay=options.delay, after=options.after)


def _is_pickled(spec: JobSpec) -> bool:
    return isinstance(spec.payload, FunctionPayload) and spec.payload.encoding is Encoding.PICKLE


def _check_at_most(child: str, option: str, value: float | None, most: float | None) -> None:
    if most is not None and (value is None or value > most):
        problem = f"has {option}={value}, which exceeds its parent's {most}"
        raise child_option_error(child, option, problem, f"raise the parent's {option}, or lower the child's")


def _excess_error(child: str, wanted: str, option: str) -> UnsafeRun:
    problem, hint = f"requests {wanted}, which its parent does not have", f"add {option} to the parent's options"
    return child_option_error(child, option.partition("=")[0], problem, f"{hint}, or change the child's")
