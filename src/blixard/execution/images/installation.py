"""The uv commands that install an image's project, requirements files and packages, and pin the result."""

from __future__ import annotations

import asyncio
import contextlib
import posixpath
import re
import tomllib
from collections.abc import Iterable, Sequence

import msgspec

from blixard.domain.image import MAX_PACKAGES, RequirementLine, format_requirements, get_url_host, parse_requirements
from blixard.domain.values.dependency_files import NO_HASH, PROJECT, DependencyFiles, Table
from blixard.errors import ImageBuildFailed
from blixard.execution.images.contract import StaleLock
from blixard.execution.images.index import list_lock_indexes
from blixard.execution.images.project_files import format_toml
from blixard.execution.images.steps import MAX_SHOWN_CHARACTERS, Build, StepFailed
from blixard.execution.images.uv_runner import UvRunner, needs_source_build
from blixard.execution.images.worker_indexes import strip_login

_EMPTY_LOCK: Table = {"lock-version": "1.0", "created-by": "blixard", "packages": []}
_ORIGIN = re.compile(r"^([\w.-]+)==.*\n\s+# from (\S+)", re.MULTILINE)
_STALE = re.compile(r"existing lockfile(?: due to|:) (.*?):?$", re.MULTILINE)
_FROZEN = re.compile(r"^([\w.-]+)((?:==| @ ).*)", re.MULTILINE)


class PackageInstallation:
    """One attempt to install everything with ``uv``. ``options`` apply whenever it resolves or installs."""

    def __init__(self, build: Build, uv: UvRunner, lines: Sequence[RequirementLine], options: Sequence[str]) -> None:
        self._build, self._uv, self._lines = build, uv, lines
        self._files = files = build.files or DependencyFiles(is_hashed=True)
        self._directory = posixpath.normpath(f"{PROJECT}/{files.directory}")
        self._is_pylock = bool(re.search(r"(^|/)pylock\.([^/]*\.)?toml$", files.project or ""))
        image = build.image
        self._options = [
            *options,
            *([f"--default-index={strip_login(image.index).rstrip('/')}"] if image.index else []),
            *([f"--index-strategy={image.index_strategy}"] if image.index_strategy else []),
        ]
        self._selection = [*(f"--extra={each}" for each in image.extras), *(f"--group={each}" for each in image.groups)]
        self._sources = [] if files.pins else [f"./{name}" for name in files.requirements]
        self._sources += [uv.write("packages.txt", format_requirements(lines))] if lines else []
        # Hashed requirements are already fully resolved, and resolving them again would reject a project's overrides.
        self._is_hashed = files.is_hashed and all(line.hashes for line in lines)
        self._origins: dict[str, str] = {}

    async def run(self, *, resolves: bool) -> str | None:
        """Install the packages. With ``resolves``, return a lock that installs the same ones."""
        preinstalled = before = await self._freeze() if self._build.image.base else {}
        lock = await self._export()
        await self._install_lock(lock)
        if self._sources:
            if lock["packages"]:
                before = await self._freeze()
            locked = {package["name"] for package in lock["packages"]}
            await self._install_sources({name: pin for name, pin in before.items() if name in locked})
        after = await self._freeze() if resolves or preinstalled else {}
        if replaced := [name for name, pin in preinstalled.items() if after.get(name, pin) != pin]:
            changes = ", ".join(f"{name}{preinstalled[name]} with {name}{after[name]}" for name in replaced)
            self._build.note(f"the build replaced packages of the base: {changes}")
        self._report_origins()
        changed = {name: pin for name, pin in after.items() if before.get(name) != pin}
        return await self._pin(lock, changed, after.keys() - changed.keys()) if resolves else None

    async def _export(self) -> Table:
        """Return the packages of the project or script, as a ``pylock.toml`` with absolute paths."""
        files = self._files
        if files.pins or files.project is None:
            return _check_lock(files.pins or _EMPTY_LOCK, self._directory)
        if self._is_pylock:
            lock = _check_lock(files.tables.get(files.project, {}), self._directory)
            return lock | {"packages": [each for each in lock["packages"] if each["name"] != "blixard"]}
        options = [*self._selection, *["--no-dev"] * (not self._build.image.dev), *["--frozen"] * files.is_locked]
        script = [f"--script={PROJECT}/{files.project}"] * files.project.endswith(".py")
        if files.lock_check is not None:
            await self._refuse_stale_lock(script)
        options += script
        options += ["--no-emit-workspace"] * (files.project not in files.tables)
        options += ["--format=pylock.toml", "--no-emit-package=blixard", *self._uv.python]
        return _check_lock(await self._run("resolving packages", "export", *options), self._directory)

    async def _refuse_stale_lock(self, script: list[str]) -> None:
        """Raise ``ImageBuildFailed`` if ``uv run`` would update the lock."""
        command = ["lock", "--check", "--verbose", *script, *self._uv.python, "--directory", self._directory]
        is_online = self._files.lock_check == "online"
        indexes = await asyncio.to_thread(list_lock_indexes, self._files, self._build.settings.index)
        try:
            await self._uv.run("checking the lock", *command, is_online=is_online, settings={"index": indexes})
        except StepFailed as error:
            if not (reason := _STALE.search(error.output)) and needs_source_build(error):
                raise
            name = posixpath.basename(script[0]) if script else "uv"
            hint = f"run `uv lock{f' --script {name}' * bool(script)}`, or specify {name}.lock to install it as it is"
            if reason:
                raise StaleLock(f"{name}.lock is out of date: {reason[1][:500]}", hint=hint) from error
            raise ImageBuildFailed(error.message, hint=hint) from error

    async def _install_lock(self, lock: Table) -> None:
        packages = await self._install_stubs(lock)
        mirror = strip_login(self._build.image.index or "").rstrip("/")
        is_locked = self._files.is_locked or self._is_pylock
        by_index: dict[str, list[Table]] = {}
        for package in packages:
            origin = _get_origin(package)
            index = mirror if mirror and origin and is_locked else origin
            # A locked URL ignores index settings, and requires a hash.
            by_index.setdefault(index if index != origin or not _list_hashes(package) else "", []).append(package)
            if "index" in package:
                self._origins[package["name"]] = index or package["index"]
        for index, group in by_index.items():
            await (self._install_versions(group, index) if index else self._install(*self._write_lock(lock, group)))

    async def _install_stubs(self, lock: Table) -> list[Table]:
        """Install the metadata of local projects, which runs no code, and return the other packages."""
        paths = {posixpath.normpath(f"{PROJECT}/{stub}") for stub in self._files.stubs}
        stubs = [each for each in lock["packages"] if each.get("directory", {}).get("path") in paths]
        if stubs:
            only = [{key: each[key] for key in ("name", "marker", "directory") if key in each} for each in stubs]
            options = ["--no-cache", "--no-index", "--no-sources", "--link-mode=copy", *self._write_lock(lock, only)]
            await self._uv.run("installing local projects", *self._install_command, *options)
        return [each for each in lock["packages"] if each not in stubs]

    async def _install_versions(self, packages: list[Table], index: str) -> None:
        """Install locked packages by their versions, from exactly one index."""
        lines = []
        for package in packages:
            hashes = _list_hashes(package)
            if not hashes and index != _get_origin(package) and len(self._files.registries) != 1:
                raise ImageBuildFailed(
                    f"the lock has no hash for {package['name']}, so another index could supply a different package",
                    hint="remove --index",
                )
            marker = [f"; {package['marker']}"] if "marker" in package else []
            lines.append(" ".join([f"{package['name']}=={package['version']}", *marker, *hashes]))
        settings = self._build.index.settings
        indexes = [{"url": index, "default": True}, *(each for each in settings["index"] if each.get("explicit"))]
        config = self._uv.write("index.toml", format_toml(settings | {"index": indexes, "find-links": []}))
        await self._install("--config-file", config, "--no-deps", "-r", self._uv.write("locked.txt", "\n".join(lines)))

    async def _install_sources(self, locked: dict[str, str]) -> None:
        """Install the requirements files and packages, without changing the ``locked`` versions."""
        options = ["--no-deps"] * self._is_hashed
        options += [f"--constraints={each}" for each in self._uv.system.environment.get("PIP_CONSTRAINT", "").split()]
        if self._files.stubs and self._files.requirements:
            await self._install_stubs(await self._compile_lock(locked, *options))
        if len(self._build.index.urls) > 1:
            with contextlib.suppress(StepFailed):  # The installation reports it, unless the base has what is missing.
                self._origins |= _ORIGIN.findall(await self._compile(locked, "--emit-index-annotation", *options))
        await self._install(*options, *self._constrain(locked), *(f"--requirements={each}" for each in self._sources))
        if self._is_hashed and not self._build.in_vm:
            for finding in await self._uv.check_dependencies():
                message = f"requirements with hashes are installed without their dependencies: the {finding}"
                self._build.unmet_dependencies.append(message[:MAX_SHOWN_CHARACTERS])
                self._build.note(message)

    def _report_origins(self) -> None:
        urls = sorted({url.rstrip("/") for url in self._origins.values()})
        for url in urls if len({*urls, *self._build.index.urls}) > 1 else ():
            names = ", ".join(name for name, origin in self._origins.items() if origin.rstrip("/") == url)
            self._build.note(f"packages from {url.replace(f'file://{PROJECT}', '.')}: {names}")

    async def _pin(self, lock: Table, changed: dict[str, str], unchanged: Iterable[str]) -> str | None:
        """Return the blob of an image that installs exactly the packages that this one has added."""
        if self._build.files is None:
            if self._is_hashed or not changed:
                return format_requirements(self._lines) if self._is_hashed else None
            pins = self._uv.write("changed.txt", "".join(f"{name}{pin}\n" for name, pin in changed.items()))
            options = ["--no-deps", "--generate-hashes", "--no-annotate", *self._uv.python, pins]
            return format_requirements(parse_requirements(await self._run("pinning", "pip", "compile", *options)))
        packages = lock["packages"]
        if self._sources:
            added = await self._compile_lock(unchanged, *self._constrain(changed), *["--no-deps"] * self._is_hashed)
            if missing := changed.keys() - {each["name"] for each in added["packages"]}:
                hint = "list them explicitly, since only a package that was already installed requires them"
                raise ImageBuildFailed(f"cannot pin {', '.join(sorted(missing))}", hint=hint)
            packages = [*(each for each in packages if each["name"] not in changed), *added["packages"]]
        return msgspec.structs.replace(self._files, pins=lock | {"packages": packages}).encode().decode()

    async def _freeze(self) -> dict[str, str]:
        """Return each installed package with the rest of its requirement, such as ``==1.0``."""
        return dict(_FROZEN.findall(await self._uv.run("listing packages", "pip", "freeze", *self._uv.target)))

    def _constrain(self, pins: dict[str, str]) -> list[str]:
        text = "".join(f"{name}{pin}\n" for name, pin in pins.items() if pin.startswith("=="))
        return ["--constraints", self._uv.write("installed.txt", text)] if text else []

    def _write_lock(self, lock: Table, packages: list[Table]) -> list[str]:
        """Return the arguments that install some of a lock's packages."""
        path = self._uv.write("pylock.toml", format_toml(lock | {"packages": packages}))
        return ["-r", path, *(self._selection if self._is_pylock else ())]

    async def _compile_lock(self, excluded: Iterable[str], *options: str) -> Table:
        return _check_lock(await self._compile(excluded, "--format=pylock.toml", *options), self._directory)

    async def _compile(self, excluded: Iterable[str], *options: str) -> str:
        if text := "\n".join(excluded):
            options += ("--excludes", self._uv.write("excluded.txt", text))
        options += ("--no-annotate", *self._uv.python, *self._sources)
        return await self._run("resolving packages", "pip", "compile", *options)

    @property
    def _install_command(self) -> list[str]:
        # The projects' directories do not outlast the build.
        return ["pip", "install", "--no-editable", *self._uv.target, *["--break-system-packages"] * self._uv.has_base]

    async def _install(self, *arguments: str) -> None:
        await self._run("installing packages", *self._install_command, *arguments)

    async def _run(self, what: str, *arguments: str) -> str:
        return await self._uv.run(what, *arguments, *self._options, "--directory", self._directory, is_online=True)


def _check_lock(lock: str | Table, directory: str) -> Table:
    """Return a copy of a ``pylock.toml`` with absolute paths. Raises ``ImageBuildFailed``."""
    try:
        table: Table = tomllib.loads(lock) if isinstance(lock, str) else msgspec.to_builtins(lock)
        table["lock-version"] = str(table["lock-version"])  # Output that is too long loses its beginning.
        for package in table.setdefault("packages", []):
            package["name"] = str(package["name"])
            for file in (
                *package.get("wheels", ()),
                *(package.get(key, {}) for key in ("directory", "archive", "sdist")),
            ):
                file.pop("upload-time", None)  # JSON has no type for it.
                if "path" in file:
                    file["path"] = posixpath.normpath(posixpath.join(directory, file["path"]))
    except (ValueError, TypeError, AttributeError, KeyError) as error:
        raise ImageBuildFailed(f"the list of locked packages is invalid or too large: {error!r}") from error
    if len(table["packages"]) > MAX_PACKAGES:
        raise ImageBuildFailed(f"the image has more than {MAX_PACKAGES} packages (MAX_PACKAGES)")
    return table


def _get_origin(package: Table) -> str:
    """Return the URL of a locked package's remote index or file, or an empty string if it is not from such an index."""
    file = next(iter(package.get("wheels", ())), package.get("sdist", {}))
    url = str(package.get("index") or file.get("url", ""))
    return url.rstrip("/") if get_url_host(url) and "version" in package else ""


def _list_hashes(package: Table) -> list[str]:
    """Return the hash options of a locked package, unless one of its files has none."""
    files = (*package.get("wheels", ()), package.get("sdist", {}))
    hashes = [f"--hash={kind}:{value}" for file in files for kind, value in file.get("hashes", {}).items()]
    return [] if f"--hash=sha256:{NO_HASH}" in hashes else hashes
