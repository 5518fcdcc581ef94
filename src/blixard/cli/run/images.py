"""Derive a job's image from its flags and from its script's `# /// script` header (PEP 723)."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from blixard.cli.output import note
from blixard.cli.own_project import find_local_project, project_install_command
from blixard.client.lock_files import load_image
from blixard.domain.image import Image, check_image, parse_packages
from blixard.domain.network.registry import ARCHIVE_SUFFIX
from blixard.domain.requirements import Isolation
from blixard.domain.rules.placement import IMAGE_LABEL
from blixard.domain.spec import JobSpec, check_spec, replace_image
from blixard.errors import Forbidden, ImageNotFound, InvalidRequest, NotFound

if TYPE_CHECKING:
    from blixard.cli.invocation import Invocation
    from blixard.cli.parsing.options import CliJobOptions
    from blixard.client.async_client import AsyncClient


class _Header(msgspec.Struct, rename="kebab"):
    dependencies: tuple[str, ...] = ()
    requires_python: str | None = None
    tool: dict[str, dict[str, object]] = {}


def read_image_flags(options: CliJobOptions) -> Image | None:
    """Return the image that the flags describe, if any. Its lock is still a path."""
    if not options.has_image_flags:
        return None
    if "image" in options.flags:
        raise InvalidRequest(
            "--image cannot be combined with image definition flags",
            field="--image",
            hint="pass them to `blixard image build NAME`, or remove --image",
        )
    _check_base(options.base or "")
    return Image(
        packages=options.packages,
        lock=options.requirements,
        python=options.python,
        base=options.base,
        commands=options.commands,
        index=options.index,
        hosts=options.build_host,
        secrets=options.build_secret,
    )


def _check_base(base: str) -> None:
    """Reject a relative path that would be pulled from a registry, where anyone may own that name."""
    path = base.partition(":")[0]
    is_archive = re.search(f"{ARCHIVE_SUFFIX}$", path) and os.path.isfile(path)  # noqa: PTH113 -- never raises
    is_layout = "/" in path and os.path.isfile(f"{path}/oci-layout")  # noqa: PTH113 -- never raises
    if (is_archive or is_layout) and not path.startswith(("/", ".")):
        raise InvalidRequest(
            f"{base} names an image in a registry, but is also a local path",
            field="--base",
            hint=f"use ./{base} for the path, or docker.io/{base} for Docker Hub",
        )


def apply_image(
    spec: JobSpec, file: Path, headers: list[str], options: CliJobOptions, invocation: Invocation
) -> tuple[JobSpec, bytes | None]:
    """Return the spec with its image, and the lock to upload. A header that cannot be honored causes one warning."""
    image, header = read_image_flags(options), None
    try:
        header = parse_header(headers)
        if header is not None and image is None:
            return _apply_header(spec, header, file, invocation), None
    except ValueError as error:
        if not invocation.quiet:
            note(f"{file.name}: ignoring its `# /// script` header: {error}")
    if image is None:
        return spec, None
    if header is not None:  # As with `uv run --with`, the flags extend the script's inline metadata.
        python = image.python or (None if image.base else header.python)
        image = msgspec.structs.replace(image, packages=(*header.packages, *image.packages), python=python)
    image, lock = load_image(image)
    spec = replace_image(spec, image)
    check_spec(spec)
    return spec, lock


def parse_header(headers: list[str]) -> Image | None:
    """Return the image of a file's header, if it asks for anything. Raises ``ValueError``."""
    if len(headers) > 1:
        raise ValueError("the file has more than one script header")
    header = msgspec.convert(tomllib.loads("".join(headers)), _Header)
    if settings := header.tool.get("uv"):  # Ignoring these settings could resolve a name to the wrong package.
        raise ValueError(f"tool.uv.{next(iter(settings))} is not supported; use `uv lock --script` and --requirements")
    if not header.dependencies and not header.requires_python:
        return None
    image = Image(packages=header.dependencies, python=header.requires_python or None, if_missing=True)
    try:
        check_image(image)
    except InvalidRequest as error:
        raise ValueError(error.message) from None
    return image


def _apply_header(spec: JobSpec, header: Image, file: Path, invocation: Invocation) -> JobSpec:
    """Return the spec with the header's image. Raises ``ValueError`` if the job must run without it."""
    needs = spec.requirements
    if needs.image is not None:
        raise ValueError(f"the job uses the image {needs.image}")
    if needs.in_vm:
        raise ValueError("the job runs in a virtual machine")
    if needs.isolation is Isolation.MINIMAL:
        if not invocation.is_remote and _is_installed(header):
            return spec
        raise ValueError("packages are installed only with standard isolation")
    for package in parse_packages(header.packages):
        # A package index may have an unrelated project with the same name.
        if package.name != "blixard" and (project := find_local_project(package.name, file.parent)):
            if not _is_installed(Image(packages=(package.name,))):
                raise ValueError(f"{package.name} is your own project; run {project_install_command(project)}")
            header = msgspec.structs.replace(
                header, packages=[each.text for each in parse_packages(header.packages) if each.name != package.name]
            )
    if invocation.is_served and (reason := _explain_unsupported(invocation)):
        raise ValueError(reason)
    return replace_image(spec, header)


def _is_installed(image: Image) -> bool:
    from blixard.execution.images.interpreters import is_installed  # Imported lazily: rarely needed.

    return is_installed(image)


@functools.lru_cache(1)
def _explain_unsupported(invocation: Invocation) -> str | None:
    """Return why a job with an image would be rejected or never claimed, if so."""

    async def query_workers(client: AsyncClient) -> str | None:
        try:
            with contextlib.suppress(ImageNotFound):
                await client.images.show("any")
            workers = await client.workers()
        except NotFound:
            return "the server's Blixard version does not support images"
        except Forbidden:  # The token may submit jobs, but not list workers.
            return None
        if workers and not any(IMAGE_LABEL in worker.offer.labels for worker in workers):
            return "the workers' Blixard version does not support images"
        return None

    return invocation.call_blocking(query_workers)
