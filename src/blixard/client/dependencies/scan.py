"""Collects the selected dependency files, with the locks and settings that uv would find next to them."""

from __future__ import annotations

import hashlib
import re
import tomllib
from collections.abc import Callable
from pathlib import Path

import msgspec

from blixard.client.dependencies.collection import Collection, file_error, join_path, read_text
from blixard.client.dependencies.projects import add_package, add_table, find_workspace, get_settings
from blixard.client.dependencies.requirements import SETUP_FILES, RequirementsScanner
from blixard.client.dependencies.script_header import find_headers
from blixard.client.dependencies.selection import expand_extras, select_packages
from blixard.client.dependencies.upload_rules import MANIFEST
from blixard.domain.image import Image, RequirementLine, get_url_host
from blixard.domain.values.dependency_files import CONFIG_FILES, NO_HASH, PROJECT, Table, list_indexes
from blixard.errors import InvalidRequest

MAX_CACHED_SCANS = 8
_POETRY = "run `poetry export -o requirements.txt`, which needs poetry-plugin-export"
_UNREAD_LOCKS = ("poetry.lock", "pdm.lock")
_CONVERTERS = {
    r"poetry\.lock": _POETRY,
    r"pdm\.lock": "run `pdm export -o requirements.txt`",
    r"Pipfile(\.lock)?": "run `pipenv requirements --hash > requirements.txt`",
    r".*\.ya?ml|pixi\.(toml|lock)": "run `pip list --format=freeze > requirements.txt` in the environment",
    r"(.*\.)?(Docker|Container)file(\..*)?": "run `docker build -t app . && docker save -o app.tar app`, and use "
    "--base ./app.tar",
    r"(?!pyproject\.toml$|pylock\.).*\.toml": "specify a pyproject.toml, uv.lock, pylock.toml or requirements file",
}


class DependencyScan(msgspec.Struct, frozen=True):
    """``plain`` has the requirements if they and ``index`` are all that the files contain.

    ``listed`` is the same, but disregards the indexes in nearby settings.
    """

    found: Collection
    blob: bytes
    digest: str
    plain: list[RequirementLine] | None
    listed: list[RequirementLine] | None
    index: str | None


_scans: dict[tuple[object, ...], DependencyScan] = {}


def scan_files(image: Image) -> DependencyScan:
    """Read an image's local files. The result is cached until they change. Raises ``InvalidRequest``."""
    names = image.with_absolute_paths().local_files
    key = (str(Path.cwd()), image.index, image.extras, image.groups, image.dev, bool(image.packages), *names)
    if (scan := _scans.get(key)) is None or not scan.found.is_current():
        paths = [path / MANIFEST if path.is_dir() else path for path in map(Path, dict.fromkeys(names))]
        try:
            scan = _scan(paths, image)
        except InvalidRequest:
            raise
        except (OSError, ValueError, TypeError, AttributeError, LookupError, RuntimeError) as error:
            # Only uv knows the schema of these files, so a value may have any type.
            reason = f"this file, or one that it refers to, is invalid: {error}"
            raise file_error(paths[0], reason, "check it with uv") from error
        if len(_scans) >= MAX_CACHED_SCANS:
            _scans.clear()
        _scans[key] = scan
    return scan


def check_lock_is_read(found: Collection) -> None:
    """Raise ``InvalidRequest`` if a project's versions are only in a lock that uv ignores."""
    project, files = found.project, found.files
    if project is None or project.name != MANIFEST or files.is_locked or files.requirements:
        return
    for name in _UNREAD_LOCKS:
        if found.exists(path := project.with_name(name)):
            hint = f"{_CONVERTERS[re.escape(name)]}, and specify that file instead"
            hint += "; to install the project too, add the line `-e .` to it"
            raise file_error(path, "uv ignores it, so the job would get other versions", hint)


def is_project_file(path: Path) -> bool:
    """Return whether a file describes a project or script, unlike a requirements file."""
    return path.name in {"uv.lock", *SETUP_FILES} or path.name.endswith((".toml", ".py", ".py.lock"))


def _scan(paths: list[Path], image: Image) -> DependencyScan:
    index = image.index
    for path in paths:
        for pattern, hint in _CONVERTERS.items():
            if re.fullmatch(pattern, path.name):
                read_text(path)  # Reports a mistyped name.
                raise file_error(path, "the format is not supported", hint)
    projects = [path for path in paths if is_project_file(path) and path.name not in SETUP_FILES]
    if len(projects) > 1:
        raise file_error(projects[1], f"it cannot be combined with {projects[0].name}", "specify only one of them")
    found = Collection((projects or paths)[0].parent)
    files, scanner = found.files, RequirementsScanner(found)
    settings = _add_project(found, projects[0], image) if projects else {}
    files.requirements = [scanner.add(path) for path in paths if path not in projects]
    files.is_hashed = not scanner.unhashed
    if scanner.requires_hashes and scanner.unhashed:
        hint = "run `uv pip compile --generate-hashes`"
        raise file_error(scanner.unhashed[0], "--require-hashes is set, but a requirement has no hash", hint)
    defaults = {each.url for each in scanner.indexes if each.default}
    if index is None and len(defaults) > 1:
        raise file_error(paths[0], "-i names multiple package indexes", "use --extra-index-url for all but one")
    configured = list_indexes(settings)
    # An index that is specified for plain requirements must not lose packages to one in a nearby file.
    if projects or scanner.plain is None or (not (index or defaults) and has_nearby_index(found)):
        hosts = set(found.hosts)
        configured += list_indexes(_add_configuration(found, settings))
        if files.is_locked and not (image.packages or files.requirements):  # Nothing is left to resolve.
            found.hosts = hosts
    files.indexes = [*(each for each in scanner.indexes if not (index and each.default)), *configured, *files.indexes]
    _mark_missing_hashes(found)
    files.preferred_python = _find_preferred_python(found)
    is_plain = not projects and all(each.explicit for each in configured)
    blob = found.pack()
    return DependencyScan(
        found,
        blob,
        hashlib.sha256(blob).hexdigest(),
        scanner.plain if is_plain else None,
        None if projects else scanner.plain,
        min((url for url in defaults if "://" in url), default=None),
    )


def _add_project(found: Collection, path: Path, image: Image) -> Table:
    """Add a project, script or ``pylock.toml``. Return the settings in a script's header."""
    found.exists(path)
    if path.suffix != ".py":
        read_text(path)  # Reports a missing file.
    if path.name.endswith((".py", ".py.lock")):
        return _add_script(found, path)
    if path.name.startswith("pylock."):
        found.project, lock = path, found.read_toml(path)
        found.files.requires_python = lock.get("requires-python")
        add_table(found, path, lock)
        found.hosts |= {get_url_host(package.get("index", "")) for package in lock.get("packages", ())} - {""}
        return {}
    root = find_workspace(found, path.parent)
    current = next((each for each in (Path.cwd(), *Path.cwd().parents) if (each / MANIFEST).is_file()), root)
    if path.name == "uv.lock" and find_workspace(found, current) == root:
        found.directory = current
    found.project = found.directory / MANIFEST
    manifest, found.files.is_locked = found.read_toml(found.project), found.exists(root / "uv.lock")
    project = manifest.get("project", {})
    if not found.files.is_locked:
        _check_manifest(found, path, manifest)
    elif path.name == MANIFEST:
        found.files.lock_check = "offline"
    add_package(found, found.directory)
    found.files.requires_python = project.get("requires-python")
    if found.files.is_locked:
        _add_lock(found, root / "uv.lock", lambda lock: select_packages(lock, manifest, image))
    return {}


def _check_manifest(found: Collection, path: Path, manifest: Table) -> None:
    """Refuse a manifest whose dependencies or private indexes are in tables that uv ignores."""
    tools, project = manifest.get("tool", {}), manifest.get("project", {})
    poetry, settings = tools.get("poetry", {}), get_settings(manifest)
    is_declared = "dependencies" in project or "dependencies" in project.get("dynamic", ())
    if (poetry.get("dependencies") and not is_declared) or (poetry.get("source") and not settings):
        raise file_error(path, "uv does not read the dependencies and sources in [tool.poetry]", _POETRY)
    if tools.get("pdm", {}).get("source") and not settings:
        raise file_error(path, "uv does not read the sources in [tool.pdm]", _CONVERTERS[r"pdm\.lock"])
    if not (project or "workspace" in settings or "dependency-groups" in manifest):
        raise file_error(path, "it has no [project] table", _POETRY if poetry else "specify its setup.py or setup.cfg")
    for name in _UNREAD_LOCKS:
        if found.exists(path.with_name(name)):
            found.files.notes.append(f"uv ignores {name}; to use its versions, {_CONVERTERS[re.escape(name)]}")


def _add_script(found: Collection, path: Path) -> Table:
    script = found.project = path.with_name(path.name.removesuffix(".lock"))
    lock_path, files = script.with_name(f"{script.name}.lock"), found.files
    headers = find_headers(script.read_text("utf-8", "replace") if found.exists(script) else read_text(script))
    if len(headers) != 1:
        raise file_error(script, "it must have one `# /// script` header", "add packages with `uv add --script`")
    header, files.is_locked = tomllib.loads(headers[0]), found.exists(lock_path)
    files.lock_check = "offline" if files.is_locked and path == script else None
    # The worker supplies Blixard, but a lock must match its header.
    declared = [each for each in header.get("dependencies", ()) if not re.match(r"(?i)blixard(?![\w.-])", each)]
    declared = header.get("dependencies", []) if files.lock_check else declared
    add_table(found, script, header | {"dependencies": declared, "tool": {"uv": get_settings(header)}})
    files.requires_python, files.expected = header.get("requires-python"), list(found.tables[script]["dependencies"])
    if files.is_locked:
        lock = _add_lock(found, lock_path, lambda lock: lock.get("package", []))
        files.expected += [
            f"{each['name']}=={each['version']}" for each in lock.get("package", ()) if "version" in each
        ]
    return get_settings(found.tables[script])


def _add_lock(found: Collection, path: Path, select: Callable[[Table], list[Table]]) -> Table:
    """Add a lock of uv. The hosts of its selected packages replace those of the manifests."""
    add_table(found, path, found.read_toml(path))
    lock, files = found.tables[path], found.files
    files.requires_python = lock.get("requires-python")
    if files.lock_check is not None:
        _match_stubs(found, path.parent, lock)
    packages = select(lock)
    files.registries = sorted({each["source"].get("registry", "").rstrip("/") for each in packages} - {""})
    urls = list(files.registries)
    if len(urls) > 1:  # Otherwise, a namespace needs only the index's host, as PyPI implies the host of its files.
        urls += [file.get("url", "") for each in packages for file in (*each.get("wheels", ()), each.get("sdist", {}))]
    direct = {get_url_host(each["source"].get(key, "")) for each in packages for key in ("git", "url")}
    found.index_hosts = set(map(get_url_host, urls)) - direct
    found.hosts = (found.index_hosts | direct) - {""}
    return lock


def _match_stubs(found: Collection, root: Path, lock: Table) -> None:
    """Remove the differences between projects and their stubs for which uv would consider a lock out of date."""
    for package in lock.get("package", ()):
        for kind in package["source"].keys() & {"editable", "directory", "virtual"}:
            directory = join_path(root, package["source"][kind].removeprefix(PROJECT))
            project = found.tables.get(directory / MANIFEST, {}).get("project", {})
            if "version" not in package and project.get("version"):
                package["version"] = project["version"]
                # A build backend that computes the version may also expand the extras that refer to the project.
                locked = {each["name"] for each in package.get("metadata", {}).get("requires-dist", ())}
                if package["name"] not in locked and "optional-dependencies" in project:
                    project["optional-dependencies"] = expand_extras(package["name"], project["optional-dependencies"])
            if kind == "virtual" and "build-system" not in found.read_toml(directory / MANIFEST):
                found.stubs.discard(directory)


def _mark_missing_hashes(found: Collection) -> None:
    """Mark the locked files that the worker requests by version, from an index that publishes no hashes."""
    flat = [index.url for index in found.files.indexes if index.format == "flat"]
    flat += [url for table in found.tables.values() for url in (get_settings(table) or table).get("find-links", ())]
    simple = set(filter(get_url_host, found.files.registries)) - {url.rstrip("/") for url in flat}
    for path, table in found.tables.items():
        for package in table.get("package", ()) if path.suffix == ".lock" else ():
            if package["source"].get("registry", "").rstrip("/") in simple:
                for file in (*package.get("wheels", ()), package.get("sdist", {})):
                    file.setdefault("hash", f"sha256:{NO_HASH}")


def _find_configuration(found: Collection) -> tuple[Path, Table]:
    """Return the nearest file with settings for uv, and those settings, which may be empty."""
    start = find_workspace(found, found.directory)
    for path in (directory / name for directory in (start, *start.parents) for name in CONFIG_FILES):
        table = found.read_nearby_toml(path)
        if settings := table if path.name == "uv.toml" else get_settings(table):
            return path, {key: value for key, value in settings.items() if key not in {"workspace", "sources"}}
    return start / "uv.toml", {}


def has_nearby_index(found: Collection) -> bool:
    """Return whether uv's settings for a directory name an index that it searches for every package."""
    try:
        return not all(index.explicit for index in list_indexes(_find_configuration(found)[1]))
    except (ValueError, TypeError, AttributeError):  # A scan reports it.
        return True


def _add_configuration(found: Collection, header: Table) -> Table:
    """Add the settings that apply to the selected files, and return them."""
    path, settings = _find_configuration(found)
    found.files.trusted_hosts += [host for each in (header, settings) for host in each.get("allow-insecure-host", ())]
    if not settings:
        return {}
    if path not in found.tables:
        add_table(found, path, settings if path.name == "uv.toml" else {"tool": {"uv": settings}})
    settings = found.tables[path] if path.name == "uv.toml" else found.tables[path]["tool"]["uv"]
    if found.project is not None:  # `uv run` ignores this table.
        settings.pop("pip", None)
    # The worker gives a stub a [tool.uv] table, which would end uv's search before it reaches this file.
    start = find_workspace(found, found.directory)
    if path.parent != start and (stub := found.tables.get(start / MANIFEST)) is not None:
        if "find-links" in settings or not all(get_url_host(index.url) for index in list_indexes(settings)):
            raise file_error(path, "its local indexes cannot be used from a subdirectory", f"declare them in {start}")
        stub["tool"]["uv"] = {key: settings[key] for key in settings.keys() - {"workspace", "sources", "package"}}
    return settings


def _find_preferred_python(found: Collection) -> str | None:
    for directory in (found.directory, find_workspace(found, found.directory)):
        if found.exists(path := directory / ".python-version"):
            version = re.search(r"^(?:c?python[-@]?)?(\d\.\d+(\.\d+)?)", read_text(path), re.MULTILINE)
            return version[1] if version else None
    return None
