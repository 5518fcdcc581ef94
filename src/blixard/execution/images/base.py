"""Build the base of an image: pull it, unpack it in a sandbox, and run the image's commands in it."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
from collections.abc import Collection
from pathlib import Path

import msgspec

from blixard.domain.image import find_credentials, get_url_host
from blixard.domain.network.host import parse_host
from blixard.domain.network.offline import has_network_error
from blixard.domain.network.registry import LocalImage, RegistryImage, parse_base
from blixard.domain.payload import FunctionPayload
from blixard.errors import ImageBuildFailed, InvalidRequest
from blixard.execution.backends.environment import SYSTEM_PATH
from blixard.execution.backends.network.package_index import read_pip_config
from blixard.execution.backends.sandbox.plan import GENERATED
from blixard.execution.images.docker_logins import find_docker_login
from blixard.execution.images.layout import ImageConfig, find_cpu_level
from blixard.execution.images.steps import Build, StepFailed
from blixard.execution.images.store import LAYERS, ImageDirectory
from blixard.execution.images.unpack import BaseFindings
from blixard.execution.images.vm_disks import open_system
lazy from blixard.execution.images.registry import pull
lazy from blixard.execution.images.registry_session import MissingFromRegistry

_SOURCE, _ROOT = f"{GENERATED}/source", f"{GENERATED}/root"
_CONFIG = f"{GENERATED}/defaults"
_UNPACK = FunctionPayload(function="blixard.execution.images.unpack:unpack_base")
_FINISH = FunctionPayload(function="blixard.execution.images.unpack:finish_base")
_INSPECT = FunctionPayload(function="blixard.execution.images.unpack:inspect_base")
_OWN_VARIABLES = ("HOME", "TMPDIR", "PWD")
"""Variables that name a sandbox's writable directories, so a base cannot set them."""
# This runs in the base's Python. uv ignores a user site, and jobs have another home directory than builds.
_MERGE_USER_SITE = """
import os, site, sysconfig
from importlib.metadata import distributions
user, system = map(os.path.realpath, (site.getusersitepackages(), sysconfig.get_path("purelib")))
def move(source, target):
    if os.path.isdir(source) and os.path.isdir(target) and not os.path.islink(source):
        for name in os.listdir(source):
            move(os.path.join(source, name), os.path.join(target, name))
        os.rmdir(source)
    else:
        os.replace(source, target)
if site.ENABLE_USER_SITE and os.path.isdir(user) and user != system:
    names = [each.metadata["Name"] for each in distributions(path=[user])]
    shadowed = [old for name in filter(None, names) for old in distributions(name=name, path=[system])]
    for path in [os.path.normpath(file.locate()) for old in shadowed for file in old.files or ()]:
        if path.startswith(system + "/") and os.path.isfile(path):
            os.unlink(path)
            if not os.listdir(os.path.dirname(path)):
                os.removedirs(os.path.dirname(path))
    os.makedirs(system, exist_ok=True)
    linked = [name for name in os.listdir(user) if not name.endswith(("-info", ".pth"))]
    move(user, system)
    os.mkdir(user)
    for name in linked:  # Variables such as LD_LIBRARY_PATH may refer to the old paths.
        os.symlink(os.path.join(system, name), os.path.join(user, name))
"""


class BaseImage(msgspec.Struct, frozen=True):
    """A prepared base. ``reference`` has the digest of a pulled image. ``python`` is a path inside the base."""

    reference: str
    environment: dict[str, str]
    python: str | None


async def prepare_base(build: Build, *, resolves: bool) -> BaseImage:
    """Fill ``build.root``. ``resolves`` looks a tag up again. Raises ``ImageBuildFailed`` or ``ImageUnavailable``."""
    reference = build.image.base
    assert reference is not None
    source, download = parse_base(reference), build.directory.parent / LAYERS
    if isinstance(source, RegistryImage):
        known = None if resolves else await asyncio.to_thread(_find_known_digest, download.parent, source)
        reference = f"{reference.partition('@')[0]}@{await _pull(build, source, known, download)}"
        await asyncio.to_thread(
            lambda: [build.chown_to_sandbox_user(path) for path in (download, *download.rglob("*"))]
        )
        source = LocalImage(str(download))
    elif not await asyncio.to_thread(os.path.exists, source.path):
        raise ImageBuildFailed(f"the base {source.path} does not exist on this worker")
    build.report("unpacking the base")
    write = {build.make_directory(build.root): _ROOT}
    arguments = (_SOURCE, source.tag, _ROOT, build.settings.max_size, find_cpu_level())
    result = await build.run(
        "unpacking the base", _UNPACK, arguments=arguments, read={Path(source.path): _SOURCE}, write=write
    )
    config = msgspec.json.decode(result, type=ImageConfig)
    if config.entry_point:
        build.note(f"jobs do not run the base's entry point {config.entry_point[:200]!r}, or get the variables it sets")
    variables = {"PATH": SYSTEM_PATH, **config.environment}
    environment = {name: value for name, value in variables.items() if name not in _OWN_VARIABLES}
    await _run_commands(build, environment)
    user_base = environment.get("PYTHONUSERBASE")
    if build.in_vm and build.image.commands:  # Their changes are on the VM's disk, and the guest adds the jobs' user.
        find = ("/bin/sh", "-c", "command -v python3 || :")
        result = await build.run("finding Python", find, image=await open_system(build, environment))
        python = result.decode(errors="replace").strip() or None
        result = await build.run("inspecting the base", _INSPECT, arguments=(_ROOT, user_base), read=write)
        findings = msgspec.json.decode(result, type=BaseFindings)
    else:
        result = await build.run(
            "preparing the base", _FINISH, arguments=(_ROOT, environment["PATH"], user_base), write=write
        )
        python, findings = msgspec.json.decode(result, type=tuple[str | None, BaseFindings])
    base = BaseImage(reference, environment, python)
    await _check_files(build, base, findings)
    return base


async def _check_files(build: Build, base: BaseImage, findings: BaseFindings) -> None:
    """Make the packages of ``pip install --user`` available to jobs, and report other files that they will not find."""
    for note in findings.notes:
        build.note(note)
    if (findings.has_user_site or (build.in_vm and build.image.commands)) and base.python is not None:
        image = await open_system(build, base.environment)
        try:
            await build.run("moving them", (base.python, "-c", _MERGE_USER_SITE), image=image)
        except StepFailed as error:
            build.note(f"jobs may not find the packages in the base's user site, because {error.message}")


def _find_known_digest(namespace: Path, source: RegistryImage) -> str | None:
    """Return the digest that a tag has in the namespace's other images on this host. Blocks."""
    for built in reversed(ImageDirectory(namespace.parent).list()):
        if built.namespace == namespace.name and built.base and parse_base(built.image.base or "") == source:
            return built.base.partition("@")[2]
    return None


async def _pull(build: Build, source: RegistryImage, known_digest: str | None, layout: Path) -> str:
    build.report("pulling the base")
    username, password = find_credentials(build.secrets, "REGISTRY")
    login = None if username is None and password is None else (username or "", password or "")
    if login is None and build.namespace in build.settings.docker_login_namespaces:
        login = await asyncio.to_thread(find_docker_login, source.host)
    hosts = [parse_host(host) for host in build.image.hosts if ":" in host]
    fetch = functools.partial(pull, login=login, hosts=hosts, max_bytes=build.settings.max_size, report=build.report)
    if known_digest is not None and known_digest != source.version:
        with contextlib.suppress(MissingFromRegistry):
            return await fetch(msgspec.structs.replace(source, version=known_digest), layout)
        build.note(f"the registry has deleted the version of {build.image.base} that this worker's other images use")
    return await fetch(source, layout)


def _write_pip_config(build: Build) -> Path:
    """Describe the build's indexes to pip. Variables would override a private index that the base configures."""
    options = build.index.pip_options
    if build.image.index is None and build.image.lock is None and _includes_pypi(build.image.hosts):
        options.pop("index-url", None)  # The image asks for pip's default index.
    path = build.directory / "pip.conf"
    path.write_text("[global]\n" + "".join(f"{name} = {value}\n" for name, value in options.items()))
    return build.chown_to_sandbox_user(path)


async def _run_commands(build: Build, environment: dict[str, str]) -> None:
    commands = build.image.commands
    if not commands:
        return
    hosts = await asyncio.to_thread(build.find_hosts)
    pip_config = await asyncio.to_thread(_write_pip_config, build)
    read = {**build.index.files, pip_config: f"{_CONFIG}/pip/pip.conf"}
    environment = environment | {"XDG_CONFIG_DIRS": f"{_CONFIG}:{environment.get('XDG_CONFIG_DIRS', '/etc/xdg')}"}
    image = await open_system(build, environment)
    for number, command in enumerate(commands, 1):
        what = f"command {number} of {len(commands)} ({' '.join(command.split())[:60]})"
        build.report(f"running {what}")
        try:
            await build.run(what, ("/bin/sh", "-c", f"cd /; {command}"), read=read, hosts=hosts, image=image)
        except StepFailed as error:
            if not has_network_error(error.output):
                raise
            hint = "allow each required host, for example --build-host deb.debian.org:80 (in Python: hosts)"
            raise ImageBuildFailed(error.message, hint=hint) from error


def _includes_pypi(hosts: Collection[str]) -> bool:
    try:
        return bool(hosts) and get_url_host(read_pip_config().pypi) in hosts
    except InvalidRequest:  # The worker has no working pip.
        return False
