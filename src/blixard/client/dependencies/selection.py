"""Finds the packages of a ``uv.lock`` that an image may install, so that it requests only their hosts."""

from __future__ import annotations

from packaging.utils import canonicalize_name

from blixard.client.dependencies.projects import get_settings
from blixard.domain.image import Image
from blixard.domain.values.dependency_files import Table


def select_packages(lock: Table, manifest: Table, image: Image) -> list[Table]:
    """Return the packages that the project needs with the image's extras and groups, on any platform."""
    packages, workspace = lock.get("package", []), lock.get("manifest", {})
    top = [each["name"] for each in packages if "." in each["source"].values()]
    name = manifest.get("project", {}).get("name")
    roots = [canonicalize_name(name)] if name else top or workspace.get("members", [])
    defaults = get_settings(manifest).get("default-groups", ["dev"])
    groups = set(map(canonicalize_name, (*defaults, *image.groups)))
    pending: list[Table] = [{"name": root, "extra": list(map(canonicalize_name, image.extras))} for root in roots]
    tables = (each.get("dev-dependencies", {}) for each in packages if each["name"] in {*roots, *top})
    for table in (workspace.get("dependency-groups", {}), *tables):
        for group, edges in table.items():
            if (defaults == "all" or group in groups) and (image.dev or group != "dev"):
                pending += edges
    by_name: dict[str, list[int]] = {}
    for number, package in enumerate(packages):
        by_name.setdefault(package["name"], []).append(number)
    seen: set[tuple[int, str]] = set()
    while pending:
        edge = pending.pop()
        for number in by_name.get(edge["name"], ()):
            package = packages[number]
            lists = {"": package.get("dependencies", ()), **package.get("optional-dependencies", {})}
            for extra in ("", *edge.get("extra", ()), *edge.get("extras", ())):
                if (number, extra) not in seen and edge.get("source", package["source"]) == package["source"]:
                    seen.add((number, extra))
                    pending += lists.get(extra, ())
    return [package for number, package in enumerate(packages) if (number, "") in seen]
