"""Refuses the locks that ``uv run`` would update, without running uv or contacting an index."""

from __future__ import annotations

import contextlib
import itertools
import re
from pathlib import Path
from urllib.parse import urlsplit

from packaging.markers import Marker
from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from blixard.client.dependencies.collection import Collection, file_error
from blixard.client.dependencies.projects import get_settings
from blixard.domain.image import get_url_host
from blixard.domain.values.dependency_files import PackageIndex, Table, list_indexes

_LINUX = {"os_name": "posix", "sys_platform": "linux", "platform_system": "Linux"}
_PYTHONS = [f"3.{minor}" for minor in range(8, 20)]


def check_project(path: Path, lock: Table, manifest: Table) -> None:
    """Refuse a lock if a workspace member's dependencies have changed."""
    project, hint = manifest.get("project", {}), "run `uv lock`"
    declared = [*project.get("dependencies", ()), *itertools.chain(*project.get("optional-dependencies", {}).values())]
    groups = itertools.chain(*manifest.get("dependency-groups", {}).values())
    check_requirements(path, lock, [*declared, *groups], get_settings(manifest), hint)
    is_dynamic = {"dependencies", "optional-dependencies"} & set(project.get("dynamic", ()))
    if is_dynamic or "dependencies" not in project or "dependency-metadata" in lock.get("manifest", {}):
        return
    name = canonicalize_name(project["name"])
    names = {canonicalize_name(re.split(r"[^\w.-]", each.strip())[0]) for each in declared}
    for package in lock.get("package", ()):
        if package["name"] == name and "metadata" in package:
            recorded = {each["name"] for each in package["metadata"].get("requires-dist", ())}
            if removed := recorded - names - {name}:
                raise file_error(path, f"the lock is out of date: {name} no longer requires {min(removed)}", hint)


def check_default_index(found: Collection, path: Path, configured: list[PackageIndex]) -> None:
    """Refuse a lock whose index was replaced by a default index. uv keeps a lock when any other index is added."""
    default = next((index.url for index in configured if index.default), None)
    urls = [index.url for index in found.files.indexes]
    urls += [url for table in found.tables.values() for url in (get_settings(table) or table).get("find-links", ())]
    if default is None or any("${" in url for url in urls):
        return
    sources = (
        each["source"]
        for file, table in found.tables.items()
        if file.suffix == ".lock"
        for each in table.get("package", ())
    )
    # If the lock uses the default index, its other indexes may come from the user's own configuration.
    if _normalize(default) in {_normalize(each["registry"]) for each in sources if "registry" in each}:
        return
    for url in filter(get_url_host, found.files.registries):
        if _normalize(url) not in map(_normalize, urls):
            hint = f"run `uv lock --script {path.name}`" if path.suffix == ".py" else "run `uv lock`"
            raise file_error(path, f"the lock is out of date: it uses {url}, but the default index is {default}", hint)


def _normalize(url: str) -> tuple[str, str]:
    return get_url_host(url), urlsplit(url).path.removeprefix("./").rstrip("/")


def _may_apply(wanted: Requirement, lock: Table) -> bool:
    """Return whether a requirement applies on some worker that the lock supports."""
    if wanted.marker is None:
        return True
    pythons = SpecifierSet(lock.get("requires-python", ""))
    with contextlib.suppress(ValueError, KeyError):  # Only uv can evaluate this marker.
        supported = [Marker(each) for each in lock.get("supported-markers", ())]
        for python, patch, machine in itertools.product(_PYTHONS, (0, 99), ("x86_64", "aarch64")):
            version = f"{python}.{patch}"
            worker = _LINUX | {"python_version": python, "python_full_version": version, "platform_machine": machine}
            is_supported = version in pythons and (not supported or any(each.evaluate(worker) for each in supported))
            if is_supported and wanted.marker.evaluate(worker):
                return True
    return False


def check_requirements(path: Path, lock: Table, declared: list[object], settings: Table, hint: str) -> None:
    """Refuse a lock that does not satisfy its project, since ``uv run`` would update it."""
    manifest = lock.get("manifest", {})
    exempt = {each.get("name") for each in manifest.get("overrides", ())} | set(map(str, manifest.get("excludes", ())))
    for text in declared:
        with contextlib.suppress(InvalidRequirement):  # An included group, or a form that only uv accepts.
            wanted = Requirement(str(text))
            name = canonicalize_name(wanted.name)
            if name in exempt or not _may_apply(wanted, lock):
                continue
            sources = [
                each["source"]
                for each in lock.get("package", ())
                if each["name"] == name
                and ("registry" not in each["source"] or wanted.specifier.contains(each["version"], prereleases=True))
            ]
            if not any(_is_declared_source(source, name, settings) for source in sources):
                reason = (
                    f"it has {name} from another source" if sources else f"it does not have {name}{wanted.specifier}"
                )
                raise file_error(path, f"the lock is out of date: {reason}", hint)


def _is_declared_source(locked: Table, name: str, settings: Table) -> bool:
    """Return False if a package is locked from an index, and ``[tool.uv.sources]`` always takes it from elsewhere."""
    source = {str(canonicalize_name(key)): each for key, each in settings.get("sources", {}).items()}.get(name)
    is_conditional = not isinstance(source, dict) or source.keys() & {"marker", "extra", "group"}
    if not source or is_conditional or "registry" not in locked or any("no-sources" in key for key in settings):
        return True
    hosts = {get_url_host(index.url) for index in list_indexes(settings) if index.name == source.get("index")}
    return "index" in source and hosts <= {get_url_host(locked["registry"])}
