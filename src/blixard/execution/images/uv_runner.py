"""Run uv in a sandbox: either with passwords and the shared cache, or with the ability to run build code."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

import msgspec
from uv import find_uv_bin

from blixard.domain.values.dependency_files import PROJECT, Table
from blixard.errors import ImageBuildFailed, ImageUnavailable
from blixard.execution.backends.contract import MountedImage
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.sandbox.plan import IMAGE, VENV
from blixard.execution.images.project_files import format_toml, write_dependency_files
from blixard.execution.images.steps import SHOWN_LINES, Build, StepFailed
from blixard.execution.images.store import UV
from blixard.execution.images.vm_disks import GUEST_UV

_PROGRAM, _GENERATED = "/run/blixard/uv", "/run/blixard/generated"
_BUILDS = "cache/builds-v0"
"""uv creates a directory here before it runs any build code. ``--no-build`` is no guard: files can override it."""
_ENVIRONMENT = {
    "UV_CACHE_DIR": f"{IMAGE}/cache",
    "UV_PYTHON_DOWNLOADS": "never",
    "UV_HTTP_RETRIES": "1",  # the job is retried instead
    "UV_NO_WRAP": "1",
    "UV_LINK_MODE": "hardlink",
    "UV_PREVIEW_FEATURES": "pylock",
    "XDG_CONFIG_DIRS": _GENERATED,  # Its uv/uv.toml has the lowest precedence, and hides that of a base.
    "XDG_CONFIG_HOME": f"{_GENERATED}/none",
}
_OVERRIDING = {"UV_DEFAULT_INDEX", "UV_INDEX_URL", "UV_NO_CONFIG", "UV_CONFIG_FILE", "UV_NO_CACHE"}
"""The variables of a base that would replace the build's index or cache."""
_BUILD_BLOCKED = re.compile(rf"Read-only file system.*{_BUILDS}")
_NO_WHEEL = re.compile(r"--no-build|no usable wheels|[Bb]uilding (from )?source .*is disabled")
_UNREACHABLE = re.compile(
    r"error sending request|HTTP status server error|429 Too Many Requests|network timeout|error decoding response"
)
_REASON = re.compile(r"\S+ cannot be reached: .*|Failed to (fetch|download).*")
_NOISE = re.compile(
    r"^(Using C?Python|warning: No `requires-python`|DEBUG(?!.*lockfile( due to|:))) .*\n", re.MULTILINE
)
_TAG = 'cd "$0" && git init && git add -Af && git -c user.name=build -c user.email= commit -m build && git tag -- "$1"'
"""Build backends such as setuptools-scm take a project's version and its list of files from Git."""
_HINTS = {
    r"git\+ssh:": "builds have no SSH keys; use git+https://",
    # The sandbox resolves and accepts only allowed hosts, even if they are down. It rejects their private addresses.
    r"dns error|tcp connect error|Could not resolve host|Failed to connect to|cannot be reached: .* private": (
        "allow the build to reach that host or address with --build-host HOST:PORT (in Python: hosts)"
    ),
    r"--index-strategy": "the first index that has a package supplies it; if you trust all of the indexes, add "
    "--index-strategy unsafe-best-match (in Python: index_strategy)",
    r"current Python version .* does not satisfy": "choose another version with --python or --base",
    r"setuptools.scm was unable": "the build needs Git and a tag; or specify the project's uv.lock or wheel",
    r"Build failures usually": "if it needs system libraries, install them on the worker, or with --base and --run",
}
_GUEST_HINTS = {
    r"current Python version .* does not satisfy": "for another version than the guest's, use --base",
    r"Build failures usually|Git executable not found": "a virtual machine has no compiler or Git, and none of the "
    "worker's libraries; use a base that has them, such as --base python:3.13",
}
"""These take precedence in a build for virtual machines without a base."""


def needs_source_build(error: StepFailed) -> bool:
    return bool(_BUILD_BLOCKED.search(error.output) or _NO_WHEEL.search(error.output))


class UvRunner:
    """Runs uv for the interpreter ``python``, which ``system`` provides: a base, or a Python of this host.

    A guarded runner cannot run build code. Only it gets passwords and the namespace's cache, and never in a base.
    """

    def __init__(self, build: Build, python: str, system: MountedImage, *, is_guarded: bool) -> None:
        self._build = build
        self._interpreter = python
        self._is_guarded = is_guarded and system.root is None
        environment = {name: value for name, value in system.environment.items() if name not in _OVERRIDING}
        self.system = msgspec.structs.replace(system, environment=environment)
        self.has_base = system.root is not None
        self.in_vm = system.disks.state is not None
        """Whether uv and its workspace are on the disks of the build's VM."""
        private = Path(tempfile.mkdtemp(dir=build.directory))
        self._generated, self._project, self._empty = (
            build.make_directory(private / name) for name in ("generated", "project", "empty")
        )
        # The workspace holds both the cache and the environment, because hard links cannot cross mounts.
        self._workspace = build.make_directory((build.directory.parent if self._is_guarded else private) / UV)
        for name in ("cache", _BUILDS):
            build.make_directory(self._workspace / name)
        self.python = ["--python", python if self.has_base else VENV]
        self.environment = self._workspace / ("prefix" if self._is_guarded else "venv")

    @property
    def target(self) -> list[str]:
        # uv runs the environment's Python, so packages go into a copy of it, where their .pth files have no effect.
        return [*self.python, *[f"--prefix={IMAGE}/prefix"] * self._is_guarded]

    async def prepare(self) -> None:
        """Write the dependency files, and create an empty environment unless the image has a base."""
        await asyncio.to_thread(self._write_project)
        for directory, tag in self._build.files.tags.items() if self._build.files and not self._is_guarded else ():
            command = ["/bin/sh", "-c", _TAG, f"{PROJECT}/{directory}", tag]
            with contextlib.suppress(StepFailed):  # Most backends work without Git.
                await self._build.run("tagging a project", command, write={self._project: PROJECT}, image=self.system)
        if not self.has_base:
            for path in (self._workspace / "venv", self.environment):
                await asyncio.to_thread(remove_tree, str(path))
            await self.run("creating the environment", "venv", "--python", self._interpreter, VENV)
            if self._is_guarded:
                shutil.copytree(self._workspace / "venv", self.environment, symlinks=True)
                self._chown_tree(self.environment)

    def use_wrapper(self, path: str, script: str) -> None:
        """Make uv query a script in the empty environment instead of its Python."""
        for root in (self._workspace / "venv", self.environment):
            file = root / Path(path).relative_to(VENV)
            file.unlink(missing_ok=True)  # It may be a symlink to the host's Python.
            file.write_text(script, "utf-8")
            file.chmod(0o755)
        self.python = ["--python", path]

    async def run_script(self, what: str, script: str, *arguments: str) -> str:
        """Run Python code whose first argument is the path of uv, and return its output."""
        command = [self._interpreter, "-I", "-c", script, GUEST_UV if self.in_vm else _PROGRAM, *arguments]
        read = {} if self.in_vm else {Path(find_uv_bin()): _PROGRAM}
        await self.run(what, "--version")  # Reports a base in which uv cannot run.
        return (await self._build.run(what, command, read=read, image=self.system)).decode(errors="replace")

    def _write_project(self) -> None:
        if self._build.files is not None:
            if ignored := write_dependency_files(self._build.files, self._project):
                self._build.note(f"builds ignore these settings of uv: {', '.join(sorted(ignored))}")
            self._chown_tree(self._project)

    def _chown_tree(self, root: Path) -> None:
        for path in (root, *root.rglob("*")):
            self._build.chown_to_sandbox_user(path)

    def write(self, name: str, text: str) -> str:
        """Create a read-only file for uv, and return its path in the sandbox."""
        path = self._generated / name
        self._build.make_directory(path.parent)
        path.write_text(text, "utf-8")
        self._build.chown_to_sandbox_user(path)
        return f"{_GENERATED}/{name}"

    async def verify_guard(self) -> bool:
        """Return whether the guard stops this version of uv, since it relies on the layout of uv's cache."""
        program = await asyncio.to_thread(Path(find_uv_bin()).stat)
        marker = self._build.make_directory(self._build.directory.parent / UV) / "guarded"
        version = f"{_BUILDS} {program.st_size} {program.st_mtime_ns}"
        with contextlib.suppress(FileNotFoundError):
            if marker.read_text() == version:
                return True
        probe = self.write("probe/setup.py", "").removesuffix("/setup.py")
        command = ["pip", "install", "--dry-run", "--no-build-isolation", *self.python]
        try:
            await self.run("checking uv", *command, "--editable", probe)
        except StepFailed as error:
            if _BUILD_BLOCKED.search(error.output):
                marker.write_text(version)
                return True
        return False

    async def check_dependencies(self) -> list[str]:
        """Describe unmet dependencies. This runs the packages' .pth files, so it has no cache or network access."""
        if self.environment.is_symlink():  # Build code has replaced it.
            return []
        read = {Path(find_uv_bin()): _PROGRAM} | ({} if self.has_base else {self.environment: VENV})
        command = [_PROGRAM, "pip", "check", "--no-config", "--no-cache", *self.python]
        try:
            await self._build.run("checking packages", command, read=read, image=self.system)
        except StepFailed as error:
            return re.findall(r"The (package `.*)", error.output)[:SHOWN_LINES]
        return []

    async def run(
        self,
        what: str,
        *arguments: str,
        is_online: bool = False,
        settings: Table | None = None,
        write: Mapping[Path, str] = MappingProxyType({}),
    ) -> str:
        """Run uv and return its output. Only an online step has passwords and network access.

        An offline step reads the project's settings only if it has ``settings``, which take the place of the worker's.
        """
        read, environment = {self._generated: _GENERATED}, _ENVIRONMENT
        if not self.in_vm:
            read, write = read | {Path(find_uv_bin()): _PROGRAM}, {self._workspace: IMAGE, **write}
        hosts: tuple[str, ...] = ()
        if is_online:
            index = await asyncio.to_thread(lambda: self._build.index)
            if index.problem is not None:
                raise ImageBuildFailed(
                    index.problem, hint="on the worker, install pip and check `pip config list`, or set images.index"
                )
            read, hosts, settings = read | index.files, index.hosts, index.settings
            environment = environment | index.environment | (index.logins if self._is_guarded else {})
        if settings is not None:
            self.write("uv/uv.toml", format_toml(settings))
        if self._is_guarded:
            read[self._empty] = f"{IMAGE}/{_BUILDS}"
        try:
            output = await self._build.run(
                what,
                [
                    GUEST_UV if self.in_vm else _PROGRAM,
                    *["--no-config"] * (settings is None),
                    *["--offline"] * (not is_online),
                    *arguments,
                ],
                read=read,
                write={self._project: PROJECT, **write},
                hosts=hosts,
                environment=environment,
                image=self.system,
            )
        except StepFailed as error:
            failure = StepFailed(what, _NOISE.sub("", error.output), error.exit_code)
            self._explain(failure)
            raise failure from None
        return output.decode(errors="replace")

    def _explain(self, error: StepFailed) -> None:
        """Raise a more specific error if the cause is known."""
        if self.has_base and error.exit_code in {126, 127}:
            hint = "use a base with glibc, such as python:3.13-slim, or install the packages with a build command"
            raise ImageBuildFailed("uv cannot run in this base image", hint=hint) from error
        is_for_guest = self._build.in_vm and self._build.image.base is None
        for pattern, hint in (_HINTS | _GUEST_HINTS if is_for_guest else _HINTS).items():
            if re.search(pattern, error.output):
                raise ImageBuildFailed(error.message, hint=hint) from error
        if _UNREACHABLE.search(error.output) and "invalid peer certificate" not in error.output:
            reason = found[0] if (found := _REASON.search(error.output)) else error.message
            raise ImageUnavailable(f"the package index is unavailable: {reason}") from error
