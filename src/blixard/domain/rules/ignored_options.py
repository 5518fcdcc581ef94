"""Compares the options that a caller requested with those that the job inherits from elsewhere."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping, Sequence

import msgspec

from blixard.domain.grants import Grants
from blixard.domain.requirements import STRENGTH, Isolation, VmMode
from blixard.domain.rules.options import read_spec
from blixard.domain.spec import JobSpec
from blixard.errors import InvalidRequest


class _Restrictions(msgspec.Struct, frozen=True):
    """The options that confine a job. None: not specified."""

    isolation: Isolation | None = None
    vm_mode: VmMode | None = None
    allow_net: bool | frozenset[str] | None = None


def stored_options(spec: JobSpec) -> dict[str, object]:
    """Return the options that a spec stores, except its name, as JSON values."""
    grants, retry = spec.grants, spec.retry
    options = read_spec(spec) | {
        "retries": retry.retries,
        "retry_on": retry.retry_on,
        "no_retry_on": retry.no_retry_on,
        "env": spec.environment,
        "allow_read": _format_paths(grants, grants.read),
        "allow_write": _format_paths(grants, grants.write),
        "allow_net": sorted(grants.hosts) or grants.network,
    }
    return msgspec.json.decode(msgspec.json.encode(options), type=dict[str, object])


def _format_paths(grants: Grants, paths: Sequence[str]) -> list[str]:
    # Keep paths relative, because the job and the submitter evaluate decorators in different directories.
    return sorted(
        grants.places.get(path) or (path if grants.here is None else posixpath.relpath(path, grants.here))
        for path in paths
    )


def find_overridden(requested: Mapping[str, object], actual: Mapping[str, object], reason: str) -> list[str]:
    """Return the names of the requested options that differ from those that the job actually runs with.

    Raises ``InvalidRequest`` if the job would be less confined than requested. ``reason`` explains where the actual
    options come from.
    """
    try:
        weakened = _find_weakened(msgspec.convert(requested, _Restrictions), msgspec.convert(actual, _Restrictions))
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"the options are malformed: {error}", field="payload") from None
    if weakened is not None:
        raise InvalidRequest(
            f"{weakened}={requested[weakened]!r} cannot be enforced: {reason}",
            field=weakened,
            hint=f"set the same {weakened} on both, or submit the job separately",
        )
    if _may_be_same_image(requested.get("image"), actual.get("image")):
        actual = {**actual, "image": requested["image"]}
    return [name for name, value in requested.items() if name not in actual or actual[name] != value]


def _may_be_same_image(requested: object, actual: object) -> bool:
    """Compare a declared image with a stored one, whose name was resolved and whose lock file was read."""
    if not isinstance(actual, dict):
        return False
    if not isinstance(requested, dict):
        return isinstance(requested, str)
    from_files = {"lock", "requirements", *["hosts"] * ("requirements" in actual)}
    return all(
        "lock" in actual if field in from_files else actual.get(field) == value for field, value in requested.items()
    )


def _find_weakened(requested: _Restrictions, actual: _Restrictions) -> str | None:
    isolation = actual.isolation or Isolation.STANDARD
    if requested.isolation is not None and STRENGTH[requested.isolation] > STRENGTH[isolation]:
        return "isolation"
    if requested.vm_mode is not None and actual.vm_mode is None and isolation is not Isolation.MAXIMUM:
        return "vm_mode"
    if requested.allow_net is None or requested.allow_net is True:
        return None
    if actual.allow_net is True or isolation is Isolation.MINIMAL:
        return "allow_net"
    return None if (actual.allow_net or frozenset()) <= (requested.allow_net or frozenset()) else "allow_net"
