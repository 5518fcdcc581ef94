"""Resolve, install and compile the Python packages of an image, with uv in a sandbox."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Sequence
from pathlib import Path

import msgspec
from packaging.utils import canonicalize_name

from blixard.domain.image import RequirementLine
from blixard.domain.payload import ELSEWHERE
from blixard.errors import ImageBuildFailed
from blixard.execution.backends.contract import MountedImage
from blixard.execution.backends.sandbox.plan import CODE, IMAGE, VENV
from blixard.execution.images.base_replica import BaseReplica, imitate_guest
from blixard.execution.images.installation import PackageInstallation
from blixard.execution.images.interpreters import is_worker_python, worker_python
from blixard.execution.images.steps import Build, StepFailed
from blixard.execution.images.store import FILES
from blixard.execution.images.uv_runner import UvRunner, needs_source_build
from blixard.execution.images.vm_disks import GUEST_EXECUTABLE, GUEST_VERSION, move_environment_to_vm, open_system
from blixard.system.filesystem import sync_file_system

_WHEELS_ONLY = "a build with an index password installs only wheels, since a setup.py could read the password"

# This runs in the image's Python, which may be older than any that Blixard supports.
_COMPILE = r"""
import compileall, glob, json, os, platform, py_compile, sys, sysconfig
site = (glob.glob(sys.argv[1] + "/lib/*/site-packages") or [sysconfig.get_path("purelib")])[0]
options, sources = {"quiet": 2}, []
if sys.argv[2:]:
    with open(site + "/_blixard_projects.pth", "x") as file:
        print(*sys.argv[2:], sep="\n", file=file)
if sys.flags.no_site:  # not a base, so the sources never change
    options["invalidation_mode"] = py_compile.PycInvalidationMode.UNCHECKED_HASH
else:  # bases omit the standard library's bytecode
    import asyncio, dataclasses, decimal, logging, multiprocessing, pathlib, pickle, tempfile, uuid
for parent, directories, names in os.walk(site):
    directories[:] = set(directories) - {"tests"}
    sources += [os.path.join(parent, name) for name in names if name.endswith(".py")]
sources.sort(key=lambda path: -os.lstat(path).st_size)
processes = min(len(os.sched_getaffinity(0)), len(sources), 8)
queue, writer = os.pipe()  # with fixed shares, one process would finish long after the others
batches = min(len(sources), 256)
os.write(writer, bytes(range(batches)))
os.close(writer)
for _ in range(processes):  # the process pool of compile_dir costs a third more
    if not os.fork():
        try:
            for batch in iter(lambda: os.read(queue, 1), b""):
                for path in sources[batch[0]::batches]:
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
        is_own_python = not self._has_base and python == worker_python().executable
        self._imitates_guest = build.in_vm and is_own_python and not is_worker_python(GUEST_VERSION)
        """Whether ``python`` is a substitute, because this host lacks the Python version of virtual machines."""

    async def install(self, lines: Sequence[RequirementLine], *, resolves: bool) -> tuple[InstalledPython, str | None]:
        """Install packages into the base, or into a new environment among the image's files, and compile them.

        With ``resolves``, also return a lock with their versions.
        """
        uv, lock = await self._install(lines, resolves=resolves)
        if uv.in_vm and (lines or self._build.files):
            remove = f"import shutil; shutil.rmtree('{IMAGE}/cache', True)"
            await self._build.run("removing uv's cache", [self._python, "-I", "-S", "-c", remove], image=self._system)
        files = {} if self._has_base or uv.in_vm else {self._take_environment(uv): VENV}
        if files and self._imitates_guest:  # Only the guest's Python can write its bytecode.
            self._python, self._system, files = GUEST_EXECUTABLE, await move_environment_to_vm(self._build), {}
        self._build.report("compiling packages")
        # Disable `site`, so that no .pth file can run and modify the cache through hard links.
        python = [self._python, "-I", *["-S"] * (not self._has_base), "-c", _COMPILE, VENV]
        if self._build.files is not None and self._build.files.stubs:  # Their code is in each job's bundle.
            python += [CODE, f"{CODE}/{ELSEWHERE}"]
        # Syncing meanwhile leaves little to wait for when the image is published.
        syncing = asyncio.create_task(asyncio.to_thread(sync_file_system, self._build.directory))
        try:
            output = await self._build.run("compiling packages", python, write=files, image=self._system)
        finally:
            await syncing
        try:
            found = msgspec.json.decode(output.strip().rpartition(b"\n")[2], type=InstalledPython)
        except msgspec.DecodeError as error:
            raise ImageBuildFailed(f"the image's Python did not describe itself: {error}") from error
        packages = {str(canonicalize_name(name)): version for name, version in sorted(found.packages.items())}
        return msgspec.structs.replace(found, packages=packages), lock

    async def install_into(self, directory: Path, requirement: str, version: str) -> None:
        """Install one wheel for a version of Python into a directory, outside the image's own packages."""
        place = "/run/blixard/target"
        install = ["pip", "install", "--no-build", "--link-mode=copy", "--python", self._python, "--target", place]
        install += ["--python-version", ".".join(version.split(".")[:2])]
        uv = UvRunner(self._build, self._python, self._system, is_guarded=True)
        await uv.run(
            f"installing {requirement} for Blixard", *install, requirement, is_online=True, write={directory: place}
        )

    def _take_environment(self, uv: UvRunner) -> Path:
        venv = self._build.directory / FILES / "venv"
        uv.environment.rename(venv)
        if venv.is_symlink() or not venv.is_dir():
            raise ImageBuildFailed("the build of a package replaced the image's environment")
        return venv

    async def _install(self, lines: Sequence[RequirementLine], *, resolves: bool) -> tuple[UvRunner, str | None]:
        """Install without running build code, and again with a private cache if a package needs a source build."""
        build, uv = self._build, UvRunner(self._build, self._python, self._system, is_guarded=True)
        if not lines and build.files is None:
            await uv.prepare()
            return uv, None
        replica = None
        if self._has_base:
            if not await asyncio.to_thread(lambda: build.index.logins):
                build.report("installing packages")
                await uv.prepare()
                return uv, await PackageInstallation(build, uv, lines, ()).run(resolves=resolves)
            replica = BaseReplica(build, self._python, self._system)
            uv = replica.uv

        async def prepare() -> bool:
            await uv.prepare()
            return await uv.verify_guard()

        # Reading pip's configuration takes about as long as starting the first sandboxes.
        _, has_guard = await asyncio.gather(asyncio.to_thread(_read_index, build), prepare())
        hint = _WHEELS_ONLY if build.index.logins else None
        # Plain requirements cannot override --no-build. It is not the default, since it may select older versions.
        options = ["--no-build"] if hint and build.files is None else []
        if hint and not (has_guard or options):
            raise ImageBuildFailed("this version of uv cannot be kept from running build code", hint=hint)
        build.report("installing packages")
        if replica is not None:
            await replica.prepare()
        if hint or has_guard:
            if self._imitates_guest:
                await imitate_guest(build, uv)
            try:
                lock = await PackageInstallation(build, uv, lines, options).run(resolves=resolves)
            except StepFailed as error:
                if not needs_source_build(error):
                    raise
                if hint:
                    package = re.search(r"Failed to (?:download and )?build (`.*?`)", error.output)
                    message = f"{package[1]} must be built from source" if package else error.message
                    if build.files is not None and build.files.lock_check == "online":
                        hint += "; to install a project without building it, specify its uv.lock"
                    raise ImageBuildFailed(message, hint=hint) from error
            else:
                if replica is not None:
                    await replica.copy()
                return uv, lock
            build.report("building packages from source")
        if build.in_vm:
            self._python, self._system = GUEST_EXECUTABLE, await open_system(build, {})
        uv = UvRunner(build, self._python, self._system, is_guarded=False)
        await uv.prepare()
        return uv, await PackageInstallation(build, uv, lines, ()).run(resolves=resolves)


def _read_index(build: Build) -> None:
    with contextlib.suppress(ImageBuildFailed):  # The next access raises it again, once no step is running.
        build.find_hosts()
