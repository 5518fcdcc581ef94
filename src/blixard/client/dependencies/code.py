"""Finds the code of an image's local projects. It travels with each job, so that editing it causes no rebuild."""

from __future__ import annotations

import re
from pathlib import Path

from blixard.client.dependencies.projects import MANIFEST, list_sources
from blixard.client.dependencies.scan import scan_files
from blixard.domain.image import Image
from blixard.execution.bundling.archive import check_sizes, pack


def find_import_roots(image: Image) -> tuple[Path, ...]:
    """Return the directories from which the local projects are imported. Raises ``InvalidRequest``."""
    found = scan_files(image).found
    return tuple(root for project in found.projects if project in found.stubs for root in _list_roots(project))


def guess_manifest(file: Path) -> str | None:
    """Return the manifest of the project around a stored job's file. The job does not record its path."""
    return next((str(each / MANIFEST) for each in file.absolute().parents if (each / MANIFEST).is_file()), None)


def pack_projects(image: Image) -> bytes | None:
    """Return a bundle of the local projects' packages, for a command. Raises ``LimitExceeded``."""
    found, paths = scan_files(image).found, {}
    for directory in sorted(found.stubs):
        project = found.tables[directory / MANIFEST]["project"]
        names = {re.split(r"[.:]", target)[0] for target in project.get("scripts", {}).values()}
        names.add(re.sub(r"[-.]", "_", project["name"]).lower())
        names.add(re.split(r"[-_.]", project["name"].lower())[0])  # acme-tools may be in the namespace package acme.
        for root in reversed(_list_roots(directory)) if project["name"] != "blixard" else ():
            for path in list_sources(root):
                top = path.relative_to(root).parts[0]
                is_package = top not in {"test", "tests"} and (root / top / "__init__.py").exists()
                if is_package or top.removesuffix(".py") in names or root == directory.resolve() / "src":
                    paths[path.relative_to(root).as_posix()] = path
    check_sizes({name: path.stat().st_size for name, path in paths.items()})
    return pack({name: path.read_bytes() for name, path in paths.items()}) if paths else None


def _list_roots(project: Path) -> list[Path]:
    roots = (project.resolve() / name for name in ("src", ".", "lib", "python"))
    return [root for root in roots if root.is_dir()]
