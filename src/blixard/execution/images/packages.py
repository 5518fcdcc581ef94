"""Resolve, install and compile the Python packages of an image, with uv in a sandbox."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from pathlib import Path

import msgspec
from packaging.utils import canonicalize_name
from uv import find_uv_bin

from blixard.domain.image import RequirementLine, format_requirements, parse_requirements
from blixard.errors import ImageBuildFailed, ImageUnavailable
from blixard.execution.backends.contract import MountedImage
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.sandbox.plan import IMAGE, VENV
from blixard.execution.images.steps import Build, StepFailed
from blixard.execution.images.store import FILES, UV

_UV_PROGRAM, _REQUIREMENTS = "/run/blixard/uv", "/run/blixard/requirements.txt"
_UV_ENVIRONMENT = {
    "UV_CACHE_DIR": f"{IMAGE}/cache",
    "UV_NO_CONFIG": "1",
    "UV_PYTHON_DOWNLOADS": "never",
    "UV_HTTP_RETRIES": "1",  # the job is retried instead
    "UV_NO_WRAP": "1",
    "UV_LINK_MODE": "hardlink",
}
_NEEDS_SOURCE = re.compile(r"--no-build|no usable wheels|[Bb]uilding (from )?source .*is disabled")
_UNREACHABLE = re.compile(
    r"error sending request|HTTP status server error|429 Too Many Requests|network timeout|error decoding response"
)
_NOT_ALLOWED = re.compile(
    r"dns error|tcp connect error|Could not resolve host|Failed to connect to|cannot be reached: .* private"
)
"""The sandbox resolves and accepts only allowed hosts, even if they are down. Their private addresses are rejected."""
_REASON = re.compile(r"\S+ cannot be reached: .*|Failed to (fetch|download).*")
# This runs in the image's Python, which may be older than any that Blixard supports.
_COMPILE = r"""
import compileall, glob, json, os, platform, py_compile, sys, sysconfig
site = (glob.glob(sys.argv[1] + "/lib/*/site-packages") or [sysconfig.get_path("purelib")])[0]
options, sources = {"quiet": 2}, []
if sys.flags.no_site:  # not a base: a copy in a VM has other timestamps
    options["invalidation_mode"] = py_compile.PycInvalidationMode.UNCHECKED_HASH
else:  # bases omit the standard library's bytecode
    import asyncio, dataclasses, decimal, logging, multiprocessing, pathlib, pickle, tempfile, uuid
for parent, directories, names in os.walk(site):
    directories[:] = set(directories) - {"tests"}
    sources += [os.path.join(parent, name) for name in names if name.endswith(".py")]
sources.sort(key=lambda path: os.lstat(path).st_size)
processes = min(len(os.sched_getaffinity(0)), len(sources), 8)
for first in range(processes):  # the process pool of compile_dir costs a third more
    if not os.fork():
        try:
            for path in sources[first::processes]:
                compileall.compile_file(path, **options)
        finally:
            os._exit(0)
for _ in range(processes):
    os.wait()
found = [path for each in [site] + sys.path * (not sys.flags.no_site) for path in glob.glob(each + "/*-*.dist-info")]
packages = dict(os.path.basename(path)[:-10].split("-", 1) for path in reversed(found))
print("\n" + json.dumps([platform.python_version(), site, sysconfig.get_config_var("EXT_SUFFIX"), packages]))
"""


class InstalledPython(msgspec.Struct, frozen=True, array_like=True):
    version: str
    site_packages: str
    extension_suffix: str
    packages: dict[str, str]


class PackageInstaller:
    """Runs uv for the interpreter ``python``, which ``system`` provides: a base, or a Python of this host."""

    def __init__(self, build: Build, python: str, system: MountedImage) -> None:
        self._build = build
        self._python = python
        self._system = system
        self._has_base = system.root is not None
        self._private = build.make_directory(build.directory / "uv")
        # uv runs the base image's interpreter, which must not write to the namespace's cache.
        self._workspace = self._private if self._has_base else build.make_directory(build.directory.parent / UV)

    async def resolve(self, lines: Sequence[RequirementLine]) -> list[RequirementLine]:
        """Return the newest versions that satisfy the requirements, with their dependencies and hashes."""
        self._build.report("resolving packages")
        compile_ = ["compile", "--python", self._python, "--generate-hashes", "--no-annotate", "--no-header"]
        output = await self._run_pip("resolving packages", [*compile_, _REQUIREMENTS], lines)
        return parse_requirements(output.decode(errors="replace"))

    async def install(self, lines: Sequence[RequirementLine]) -> InstalledPython:
        """Install packages into the base, or into a new environment among the image's files, and compile them."""
        self._build.report(f"installing {len(lines)} package{'s' * (len(lines) != 1)}")
        target = ["--python", self._python, "--break-system-packages"] if self._has_base else ["--python", VENV]
        # Hashed requirements are already fully resolved, and resolving them again would reject a project's overrides.
        options = ["--no-deps"] * all(line.hashes for line in lines)
        if lines:
            await self._run_pip("installing packages", ["install", *target, *options, "-r", _REQUIREMENTS], lines)
        else:
            await self._create_environment()
        files = {}
        if not self._has_base:
            files = {self._take_environment(): VENV}
        self._build.report("compiling packages")
        # Disable `site`, so that no .pth file can run and modify the cache through hard links.
        python = [self._python, "-I", *["-S"] * (not self._has_base), "-c", _COMPILE, VENV]
        output = await self._build.run("compiling packages", python, write=files, image=self._system)
        try:
            found = msgspec.json.decode(output.strip().rpartition(b"\n")[2], type=InstalledPython)
        except msgspec.DecodeError as error:
            raise ImageBuildFailed(f"the image's Python did not describe itself: {error}") from error
        packages = {str(canonicalize_name(name)): version for name, version in sorted(found.packages.items())}
        return msgspec.structs.replace(found, packages=packages)

    async def install_into(self, directory: Path, requirement: str, version: str) -> None:
        """Install one wheel for a version of Python into a directory, outside the image's own packages."""
        place = "/run/blixard/target"
        install = ["pip", "install", "--no-build", "--link-mode=copy", "--python", self._python, "--target", place]
        install += ["--python-version", ".".join(version.split(".")[:2])]
        await self._run_uv(f"installing {requirement} for Blixard", [*install, requirement], write={directory: place})

    def _take_environment(self) -> Path:
        venv = self._build.directory / FILES / "venv"
        (self._workspace / "venv").rename(venv)
        if venv.is_symlink() or not venv.is_dir():
            raise ImageBuildFailed("the build of a package replaced the image's environment")
        return venv

    async def _create_environment(self) -> None:
        if not self._has_base:
            await asyncio.to_thread(remove_tree, str(self._workspace / "venv"))
            await self._run_uv("creating the environment", ["venv", "--python", self._python, VENV], is_online=False)

    async def _run_pip(self, what: str, arguments: list[str], lines: Sequence[RequirementLine]) -> bytes:
        """Run ``uv pip`` with wheels only, and again with a private cache if a package must be built from source."""
        requirements = self._build.directory / "requirements.txt"
        requirements.write_text(format_requirements(lines))
        read = {self._build.chown_to_sandbox_user(requirements): _REQUIREMENTS}
        try:
            # Reading pip's configuration takes about as long as starting the first sandbox.
            await asyncio.gather(asyncio.to_thread(self._build.find_hosts), self._create_environment())
            return await self._run_uv(what, ["pip", *arguments, "--no-build"], read=read)
        except StepFailed as error:
            if not _NEEDS_SOURCE.search(error.output):
                raise
            if self._build.wheels_only:
                hint = "maximum isolation installs only wheels, since builds do not run in a VM; publish a wheel"
                raise ImageBuildFailed(error.message, hint=hint) from error
            if self._build.index.logins:
                hint = "a build with an index password installs only wheels, since a setup.py could read the password"
                raise ImageBuildFailed(error.message, hint=hint) from error
        self._build.report("building packages from source")
        # Always use a new directory, since an earlier step may have run a setup.py in the previous one.
        self._workspace = self._build.make_directory(self._private.with_name(f"uv-{arguments[0]}"))
        await self._create_environment()
        return await self._run_uv(what, ["pip", *arguments], read=read)

    async def _run_uv(
        self,
        what: str,
        arguments: list[str],
        *,
        read: dict[Path, str] | None = None,
        write: dict[Path, str] | None = None,
        is_online: bool = True,
    ) -> bytes:
        """Run uv. Its workspace holds both the cache and the environment, because hard links cannot cross mounts."""
        files, environment = {Path(find_uv_bin()): _UV_PROGRAM, **(read or {})}, _UV_ENVIRONMENT
        hosts: tuple[str, ...] = ()
        if is_online:
            index = await asyncio.to_thread(lambda: self._build.index)
            if "UV_DEFAULT_INDEX" not in index.environment:
                raise ImageBuildFailed(
                    index.problem, hint="check `pip config list`, set images.index, or name an index"
                )
            files, environment, hosts = files | index.files, environment | index.environment | index.logins, index.hosts
        try:
            return await self._build.run(
                what,
                [_UV_PROGRAM, *arguments],
                read=files,
                write={self._workspace: IMAGE, **(write or {})},
                hosts=hosts,
                environment=environment,
                image=self._system,
            )
        except StepFailed as error:
            if self._has_base and error.exit_code in {126, 127}:
                hint = "use a base with glibc, such as python:3.13-slim, or install the packages with a build command"
                raise ImageBuildFailed("uv cannot run in this base image", hint=hint) from error
            if _NOT_ALLOWED.search(error.output):
                hint = "allow the build to reach that host or address with --build-host HOST:PORT (in Python: hosts)"
                raise ImageBuildFailed(error.message, hint=hint) from error
            if _UNREACHABLE.search(error.output) and "invalid peer certificate" not in error.output:
                reason = found[0] if (found := _REASON.search(error.output)) else error.message
                raise ImageUnavailable(f"the package index is unavailable: {reason}") from error
            raise
