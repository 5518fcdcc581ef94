"""The parts of the host that every sandbox sees: system programs and the Python environment."""

from __future__ import annotations

import contextlib
import functools
import glob
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import blixard
from blixard.errors import NotSupportedHere
from blixard.execution.backends.processors import CpuLimit
from blixard.execution.backends.sandbox import prefixes
from blixard.execution.backends.sandbox.package_records import CONDA_RECORDS, find_editable_code
from blixard.execution.backends.sandbox.plan import (
    CGROUP,
    HOME,
    INSIDE_ID,
    TEMPORARY,
    WORK,
    BindMount,
    SymbolicLink,
    TextFile,
)

SYSTEM = "/usr"
SYSTEM_PREFIXES = (SYSTEM, "/usr/local")
_NIX_STORE = "/nix/store"
SYSTEM_LINKS = ("/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32")
SYSTEM_FILES = (
    "/etc/alternatives",
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/etc/fonts",
    "/etc/services",
    "/etc/protocols",
    "/etc/mime.types",
    _NIX_STORE,
)
"""Non-secret files that programs in /usr need: alternatives, the linker cache, the time zone, fonts, port names."""
PROGRAM_SETTINGS = (
    "/etc/java*",
    "/etc/maven/m2.conf",
    "/etc/maven/logging",
    "/etc/ssl/openssl.cnf",
    "/etc/crypto-policies",
    *(f"/etc/R/{name}" for name in ("ldpaths", "Makeconf", "Renviron", "repositories")),
    "/etc/php/*/mods-available",
    "/etc/php/*/cli/conf.d",
    "/etc/php/conf.d",
    "/etc/mono",
    "/etc/groff",
    "/etc/ghostscript",
    "/etc/ImageMagick-*",
    "/etc/libreoffice",
    "/etc/chromium.d",
)
"""Glob patterns for configuration without which programs in /usr fail. They also apply below ``SYSTEM_PREFIXES``.

Files that often contain passwords, such as Maven's settings.xml and php.ini, are excluded, as is any file that is not
world-readable.
"""
NETWORK_FILES = (
    "/etc/ssl/certs",
    "/etc/ssl/cert.pem",
    "/etc/pki/tls/certs",
    "/etc/pki/ca-trust/extracted",
    "/etc/ca-certificates/extracted",
    "/usr/local/ssl/certs",
    "/usr/local/ssl/cert.pem",
)
PROCESSORS = "/sys/devices/system/cpu"
SYSROOT = "/run/blixard/machine"
"""Directory under which lscpu finds ``PROCESSORS`` and /proc, which a sandbox's /sys lacks."""
RESOLVER = "/etc/resolv.conf"
LIBRARY = "/run/blixard/lib"
"""Where Blixard's package appears in a sandbox if its host path is under one of the sandbox's own directories."""
_PRIVATE = (WORK, TEMPORARY, "/dev", "/proc")
JOB_USER = f"job:x:{INSIDE_ID}:{INSIDE_ID}:job:{HOME}:/bin/sh\n"
JOB_GROUP = f"job:x:{INSIDE_ID}:\n"
_PASSWD = f"root:x:0:0:root:/:/bin/sh\n{JOB_USER}nobody:x:65534:65534:nobody:/:/bin/false\n"
_GROUP = f"root:x:0:\n{JOB_GROUP}nogroup:x:65534:\n"
_HOSTS = "127.0.0.1 localhost blixard\n::1 localhost ip6-localhost\n"


def system_binds() -> Iterator[BindMount]:
    for part in _find_system_parts():
        yield from _show_part(part, part)
    for path in (*SYSTEM_LINKS, *SYSTEM_FILES):
        if os.path.exists(path) and not (path in SYSTEM_LINKS and os.path.islink(path)):
            yield BindMount(os.path.realpath(path), path)
    for path in _find_program_settings():
        yield BindMount(os.path.realpath(path), path)
    if os.path.isdir(PROCESSORS):
        yield BindMount(PROCESSORS, SYSROOT + PROCESSORS)


def _show_part(source: str, target: str) -> Iterator[BindMount]:
    """Mount a part of a prefix. Programs only source activation scripts, and check that conda's records exist."""
    prefix, name = os.path.split(source)
    yield BindMount(source, target, is_empty=name == CONDA_RECORDS)
    if name == "bin" and prefix not in SYSTEM_PREFIXES:
        for script in prefixes.find_activation_scripts(source):
            yield BindMount(f"{source}/{script}", f"{target}/{script}", is_optional=True, is_empty=True)


def _list_system_prefixes() -> list[str]:
    return [prefix for prefix in SYSTEM_PREFIXES if not os.path.islink(prefix)]


def _find_system_parts() -> list[str]:
    parts = (part for prefix in _list_system_prefixes() for part in prefixes.find_system_parts(prefix))
    return [part for part in parts if os.path.realpath(part) == part]


def _find_system_symlinks() -> list[str]:
    paths = (f"{prefix}/{name}" for prefix in _list_system_prefixes() for name in prefixes.list_names(prefix))
    return [path for path in (*SYSTEM_LINKS, *paths) if os.path.islink(path)]


def is_system_path(path: str) -> bool:
    """Return whether a path is in the part of /usr that sandboxes see."""
    if not is_subpath(path, SYSTEM):
        return False
    shown = (*_find_system_parts(), *_find_system_symlinks())
    return path in SYSTEM_PREFIXES or any(is_subpath(path, part) for part in shown)


@functools.cache
def _find_program_settings() -> list[str]:
    others = [prefix for prefix in _list_system_prefixes() if not os.path.islink(f"{prefix}/etc")]
    below_system = (prefix + pattern for prefix in others for pattern in (*SYSTEM_FILES, *PROGRAM_SETTINGS))
    found = (path for pattern in (*PROGRAM_SETTINGS, *below_system) for path in sorted(glob.glob(pattern)))
    return [part for path in found for part in find_world_readable_paths(path)]


def is_public(path: str) -> bool:
    """Return whether a path exists and is world-readable."""
    with contextlib.suppress(OSError):
        return bool(os.stat(path).st_mode & stat.S_IROTH)
    return False


def find_world_readable_paths(path: str) -> list[str]:
    """Return the fewest paths that cover exactly the world-readable files under ``path``."""
    if not is_public(path):
        return []
    if not os.path.isdir(path):
        return [path]
    # A symlink reveals nothing, because it resolves only to what the sandbox already exposes.
    children = [child for name in sorted(os.listdir(path)) if not os.path.islink(child := f"{path}/{name}")]
    parts = [part for child in children for part in find_world_readable_paths(child)]
    return [path] if parts == children else parts


def system_links() -> tuple[SymbolicLink, ...]:
    """Return the host's symlinks such as /bin -> usr/bin, plus the symlinks into /proc that programs expect."""
    links = [SymbolicLink(path, os.readlink(path)) for path in _find_system_symlinks()]
    return (*links, SymbolicLink("/etc/mtab", "/proc/self/mounts"), SymbolicLink(f"{SYSROOT}/proc", "/proc"))


def generated_files(*, network: bool, hosts: str = "") -> tuple[TextFile, ...]:
    """Return the /etc files generated for each sandbox. ``hosts`` holds extra lines for /etc/hosts."""
    lookup = "files dns" if network else "files"
    files = [
        TextFile("/etc/passwd", _PASSWD),
        TextFile("/etc/group", _GROUP),
        TextFile("/etc/hosts", _HOSTS + hosts),
        TextFile("/etc/nsswitch.conf", f"passwd: files\ngroup: files\nhosts: {lookup}\n"),
    ]
    if network and os.path.exists(RESOLVER):
        files.append(TextFile(RESOLVER, Path(RESOLVER).read_text(encoding="utf-8", errors="replace")))
    return tuple(files)


@functools.lru_cache(maxsize=64)
def limit_files(memory: int, cpus: float | None) -> tuple[TextFile, ...]:
    """Return the cgroup files from which libraries read their limits. ``memory`` is in bytes.

    Both versions are present, because some libraries choose by the host's /proc/self/cgroup. The soft limits are
    omitted: with them, Node would cap its heap at half of the limit, and fail jobs that fit.
    """
    values = {
        "memory.max": str(memory),
        "memory/memory.limit_in_bytes": str(memory),
    }
    if cpus is not None:
        values["cpu.max"] = CpuLimit(cpus).settings(2)["cpu.max"]
        values["cpu/cpu.cfs_quota_us"], values["cpu/cpu.cfs_period_us"] = values["cpu.max"].split()
    return tuple(TextFile(f"{CGROUP}/{name}", f"{value}\n") for name, value in values.items())


def network_binds() -> Iterator[BindMount]:
    for path in NETWORK_FILES:
        if os.path.exists(path):
            yield BindMount(os.path.realpath(path), path)


def _list_site_directories() -> set[str]:
    found = {path for path in sys.path if os.path.basename(path) in {"site-packages", "dist-packages"}}
    return found | {os.path.realpath(path) for path in found}


def _list_own_prefixes() -> set[str]:
    found = {sys.base_prefix, sys.prefix, sys.base_exec_prefix, sys.exec_prefix}
    found |= {os.path.realpath(path) for path in found}
    return found | {os.path.dirname(os.path.dirname(os.path.realpath(sys.executable)))}


def interpreter_directories() -> list[str]:
    """Return the directories of this interpreter and its packages outside /usr, outermost first.

    Raises ``NotSupportedHere`` if one of them contains the user's home directory.
    """
    wanted = _list_own_prefixes() | _list_site_directories()
    found = [path for path in remove_nested_paths(wanted) if os.path.isdir(path)]
    for path in found:
        _reject_home_directory(path)
    return [path for path in found if not is_subpath(path, SYSTEM)]


def find_environments() -> list[str]:
    """Return this interpreter's prefixes, other than the system's own."""
    found = (path for path in sorted(_list_own_prefixes()) if os.path.isdir(path))
    return [path for path in found if path not in SYSTEM_PREFIXES and not _is_reached_otherwise(path)]


def _is_reached_otherwise(path: str) -> bool:
    """Return whether a path needs no mount, because it is in Nix's store or leads through a symlink in /usr."""
    return is_subpath(path, _NIX_STORE) or (path != os.path.realpath(path) and is_system_path(path))


def environment_binds(prefix: str) -> list[BindMount]:
    """Return the mounts for the parts of a Python environment. A symlink, such as lib64, must lead to another part."""
    real = os.path.realpath(prefix)
    parts = prefixes.find_environment_parts(real)
    plain = [part for part in parts if not os.path.islink(part)]
    return [
        bind
        for part in parts
        if _is_in_any(source := os.path.realpath(part), plain) and os.path.exists(source)
        for bind in _show_part(source, prefix + part.removeprefix(real))
    ]


def _reject_home_directory(path: str) -> None:
    home = os.path.realpath(os.path.expanduser("~"))
    if is_subpath(home, path) and path != SYSTEM:
        raise NotSupportedHere(
            f"the interpreter's directory {path} contains your home directory, which sandboxes must not see",
            hint="install blixard in a dedicated virtual environment: python3 -m venv ~/blixard-env",
        )


def remove_nested_paths(paths: Iterable[str]) -> list[str]:
    """Return the paths, sorted, without those nested in another."""
    kept: list[str] = []
    for path in sorted(paths):
        if not any(is_subpath(path, other) for other in kept):
            kept.append(path)
    return kept


def is_subpath(path: str, directory: str) -> bool:
    return path == directory or path.startswith(directory.rstrip("/") + "/")


def _is_in_any(path: str, directories: Iterable[str]) -> bool:
    return any(is_subpath(path, directory) for directory in directories)


def package_directory() -> str:
    return os.path.dirname(os.path.realpath(blixard.__file__))


def library_root() -> str | None:
    """Return the ``sys.path`` entry for Blixard's package in a sandbox, or None if it needs no mount of its own."""
    package = package_directory()
    if any(is_subpath(package, directory) for directory in interpreter_directories()):
        return None
    return LIBRARY if any(is_subpath(package, private) for private in _PRIVATE) else os.path.dirname(package)


def interpreter_binds() -> Iterator[BindMount]:
    """Yield the mounts for this interpreter, its packages and Blixard."""
    root, package, sites = library_root(), package_directory(), _list_site_directories()
    binds = {bind.target: bind for prefix in find_environments() for bind in environment_binds(prefix)}
    # An editable install elsewhere is the user's project, which reaches a job as its code or through a grant.
    homes = (SYSTEM, *interpreter_directories())
    editable = (path for path in find_editable_code(sites) if _is_in_any(os.path.realpath(path), homes))
    wanted = {*sites, *(path for path in editable if _is_in_any(path, homes)), *([package] if root is None else [])}
    for path in remove_nested_paths(wanted):
        if os.path.exists(path) and not (_is_in_any(path, (_NIX_STORE, *binds)) or is_system_path(path)):
            binds[path] = BindMount(os.path.realpath(path), path)
    if root is not None:
        binds[f"{root}/blixard"] = BindMount(package, f"{root}/blixard")
    yield from binds.values()
