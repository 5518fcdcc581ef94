"""Turns the local files of an image into the blob that its spec refers to."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from blixard.client.dependencies.scan import check_lock_is_read, scan_files
from blixard.domain.image import (
    PASSWORD_HINT,
    Image,
    RequirementLine,
    check_image,
    find_credentials,
    format_requirements,
    get_url_host,
    parse_requirements,
)
from blixard.errors import InvalidRequest
from blixard.system.greenlets import unpatched

EXPORT_TIMEOUT = 60.0


def load_image(image: Image, *, is_old_run: bool = False) -> tuple[Image, bytes | None]:
    """Return the validated image as a spec needs it, and the blob to upload. Raises ``InvalidRequest``.

    ``is_old_run`` is for a workflow that began before 0.10, whose replay must still get its children's images.
    """
    image, content = image.with_absolute_paths(), None
    if image.python is not None:  # uv also accepts python3.12 and cpython@3.12.
        image = msgspec.structs.replace(image, python=re.sub(r"^c?python[-@]?(?=[\d<>=~])", "", image.python))
    if image.local_files:
        scan = scan_files(image)
        if not is_old_run:
            check_lock_is_read(scan.found)
        image = msgspec.structs.replace(image, index=image.index or scan.index)
        if scan.plain is not None:
            image, content = _with_lines(image, scan.plain)
        else:
            names = [Path(path).name if Path(path).is_file() else "pyproject.toml" for path in image.local_files]
            # An index replaces those of a lock.
            hosts = scan.found.hosts - (scan.found.index_hosts if image.index else set()) - set(image.hosts)
            content = scan.blob
            image = msgspec.structs.replace(
                image, lock=scan.digest, requirements=names, hosts=(*image.hosts, *sorted(hosts))
            )
    check_image(image)
    # The server accepts this, so that schedules that were stored with such an index keep running.
    if (
        urlsplit(image.index or "").username
        and not find_credentials({name: name for name in image.secrets}, "INDEX")[1]
    ):
        raise InvalidRequest("the index URL contains a token or user name", field="image.index", hint=PASSWORD_HINT)
    return image, content


def has_uv_lock(image: Image) -> bool:
    """Return whether the image's only local file is the lock of a uv project or script."""
    return not image.requirements and (image.lock or "").endswith(("uv.lock", ".py.lock"))


def export_image(image: Image) -> tuple[Image, bytes] | None:
    """Return an image with one local file as release 0.3 sent it, or None if that would lose a part of the file."""
    if image.requirements or image.extras or image.groups or not image.dev:
        return None
    image = image.with_absolute_paths()
    scan = scan_files(image)
    if not has_uv_lock(image):
        image = msgspec.structs.replace(image, index=image.index or scan.index)
        return None if scan.listed is None else _with_lines(image, scan.listed)
    path, found = Path(str(image.lock)), scan.found
    if path not in found.tables or found.directory != path.parent or (lines := _export(path)) is None:
        return None
    lock, names = found.tables[path], {line.name for line in lines}
    sources = [each["source"] for each in lock.get("package", ()) if each["name"] in names]
    indexes = {source["registry"].rstrip("/") for source in sources if "registry" in source}
    is_resolved_again = image.packages or not all(line.hashes for line in lines)
    if (
        not all(map(get_url_host, indexes))
        or (len(indexes) > 1 and image.index is None)
        or (is_resolved_again and "excludes" in lock.get("manifest", {}))
    ):
        return None
    python = image.python or (None if image.base else lock.get("requires-python"))
    return _with_lines(
        msgspec.structs.replace(image, index=image.index or min(indexes, default=None), python=python), lines
    )


def _with_lines(image: Image, lines: list[RequirementLine]) -> tuple[Image, bytes]:
    text = format_requirements(dict.fromkeys(lines))
    parse_requirements(text)  # The limits apply to all files together.
    return msgspec.structs.replace(
        image, lock=hashlib.sha256(text.encode()).hexdigest(), requirements=()
    ), text.encode()


def _export(path: Path) -> list[RequirementLine] | None:
    """Export a lock offline, without the project and Blixard. Return None if the result is not a plain list."""
    from uv import find_uv_bin

    source = ["--no-emit-workspace"] if path.name == "uv.lock" else [f"--script={path.stem}"]
    options = ["--frozen", "--offline", "--no-cache", "--color=never", "--prune=blixard"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("UV_")}
    try:
        exported = unpatched(subprocess.run)(
            [find_uv_bin(), "export", *options, *source],
            cwd=path.parent,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            timeout=EXPORT_TIMEOUT,
            check=True,
        )
        return parse_requirements(exported.stdout) if exported.stdout else None  # gevent can hide the exit code.
    except (OSError, subprocess.SubprocessError, InvalidRequest):
        return None
