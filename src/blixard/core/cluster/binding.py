"""Build the cluster store's native extension from the bundled sources and install it.

No extra or error hint names the package, because anyone could register that name on a package index.
``prebuilt_wheels.py`` pins published wheels by hash instead.

Built wheels are cached under a digest of the sources and the compiler version. The module uses no third-party packages,
because the tests run it as a script.
"""

from __future__ import annotations

import fcntl
import hashlib
import importlib.metadata
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from blixard.errors import NotSupportedHere
from blixard.system.installation import choose_installer

PACKAGE = "blixard-hiqlite"
MAX_CACHED_WHEELS = 5
"""Number of cached wheels to keep, for checkouts that have older sources."""
REQUIRED_BYTES = 2 << 30
PROGRESS_SECONDS = 20.0
_BUILT = ("target", "patched")
Reporter = Callable[[str], None]


def install_binding(report: Reporter, *, keep_build: bool = False) -> Path | None:
    """Install the binding into the current environment, building it if necessary.

    Return the wheel, or None if it is already installed. ``keep_build`` keeps the build artifacts to speed up later
    builds. Raises ``NotSupportedHere`` if a tool is missing or the build fails.
    """
    sources = find_sources()
    cargo = find_cargo(sources)
    key = digest_sources(sources, cargo)
    if get_installed_key() == key:
        return None
    cache = find_cache()
    wheels = cache / "wheels" / key
    wheels.parent.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # a concurrent build waits here, then reuses the wheel
        if not wheels.is_dir():
            _check_tools(cache)
            _build(_BuildDirectory(sources, cache, cargo), wheels, report)
            if not keep_build:
                shutil.rmtree(cache / "target", ignore_errors=True)
        wheel = next(wheels.glob("*.whl"))
        _install(wheel)
        wheels.touch()  # Update the mtime for LRU eviction.
        _evict_old(wheels.parent)
    return wheel


def find_sources() -> Path:
    """Return the binding's source directory, in the installed package or in the checkout."""
    package = Path(__file__).parents[2]
    for root in (package, package.parents[1]):
        if (root / "native" / "hiqlite" / "Cargo.toml").is_file():
            return root / "native" / "hiqlite"
    raise NotSupportedHere(
        "this Blixard installation does not include the source code of the cluster store",
        hint="install Blixard from its repository, or from a wheel built from the repository",
    )


def find_cache() -> Path:
    override = os.environ.get("BLIXARD_CACHE")
    base = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return (Path(override) if override else base / "blixard") / "native"


def find_cargo(sources: Path) -> str:
    """Return the output of ``cargo --version``. Raises ``NotSupportedHere`` if Cargo is missing or too old."""
    needed = tomllib.loads((sources / "Cargo.toml").read_text())["package"]["rust-version"]
    try:
        result = subprocess.run(
            ["cargo", "--version"], env=_build_environment(), capture_output=True, text=True, check=True
        )
    except subprocess.CalledProcessError as error:
        raise NotSupportedHere(
            f"building the cluster store requires cargo {needed} or newer, but cargo failed to start: "
            f"{error.stderr.strip()}",
            hint="if rustup has no toolchain for this user, run: rustup default stable",
        ) from error
    except OSError as error:
        raise NotSupportedHere(
            f"building the cluster store requires cargo {needed} or newer, but cargo was not found",
            hint="install Rust from https://rustup.rs, then rerun this command",
        ) from error
    found = result.stdout.split()[1]
    if _parse_version(found) < _parse_version(needed):
        raise NotSupportedHere(
            f"building the cluster store requires cargo {needed} or newer, but found {found}", hint="run: rustup update"
        )
    return result.stdout


def digest_sources(sources: Path, cargo: str) -> str:
    """Return the cache key for these sources and this compiler version."""
    listed = sorted(f"./{path}" for path in _list_files(sources))
    sums = (f"{hashlib.sha256((sources / path).read_bytes()).hexdigest()}  {path}\n" for path in listed)
    return hashlib.sha256((cargo + "".join(sums)).encode()).hexdigest()[:16]


def get_installed_key() -> str:
    """Return the installed wheel's cache key, or an empty string if no wheel from the cache is installed."""
    try:
        origin = importlib.metadata.distribution(PACKAGE).read_text("direct_url.json")
    except importlib.metadata.PackageNotFoundError:
        return ""
    found = re.search(r"/wheels/([0-9a-f]{16})/", origin or "")
    return found[1] if found else ""


class _BuildDirectory:
    """A copy of the sources at a fixed path outside any checkout, so that Cargo can build incrementally."""

    def __init__(self, sources: Path, cache: Path, cargo: str) -> None:
        self._sources = sources
        self._cache = cache
        self._cargo = cargo
        self.directory = cache / "source"
        self._patched = self.directory / "patched"

    def prepare(self) -> None:
        """Update the copy and patch the engine's crates. Unchanged files are not touched, to avoid recompiling."""
        self.directory.mkdir(parents=True, exist_ok=True)
        for path in _list_files(self.directory):
            if not (self._sources / path).exists():
                (self.directory / path).unlink()
        for path in _list_files(self._sources):
            content, copy = (self._sources / path).read_bytes(), self.directory / path
            if not copy.exists() or copy.read_bytes() != content:
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(content)
        run_build_command(["cargo", "fetch", "--quiet", "--locked"], self.directory)
        digest = self._digest_patches()
        digest_file = self._patched / "digest"
        if not digest_file.exists() or digest_file.read_text() != digest:
            self._patch_engine()
            digest_file.write_text(digest)
        self._replace_engine()

    def _list_patches(self) -> list[Path]:
        return sorted((self._sources / "patches").glob("*.patch"))

    def _digest_patches(self) -> str:
        return hashlib.sha256(b"".join(patch.read_bytes() for patch in self._list_patches())).hexdigest()

    def _patch_engine(self) -> None:
        """Copy the engine's fetched crates, and apply Blixard's patches."""
        shutil.rmtree(self._patched, ignore_errors=True)
        fetched = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo") / "registry" / "src"
        for patch in self._list_patches():
            crate = next(fetched.glob(f"*/{patch.stem}"), None)
            if crate is None:
                raise NotSupportedHere(f"cannot apply the patch for {patch.stem}: cargo did not fetch that crate")
            copy = self._patched / patch.stem
            shutil.copytree(crate, copy)
            # Without a ceiling, Git may find an enclosing repository and silently skip the files.
            run_build_command(["git", "apply", str(patch)], copy, GIT_CEILING_DIRECTORIES=str(self._patched))

    def _replace_engine(self) -> None:
        """Make cargo use the patched crates instead of the fetched ones."""
        crates = [patch.stem for patch in self._list_patches()]
        lines = [f'{crate.rpartition("-")[0]} = {{ path = "patched/{crate}" }}\n' for crate in crates]
        (self.directory / ".cargo").mkdir(exist_ok=True)
        (self.directory / ".cargo" / "config.toml").write_text("[patch.crates-io]\n" + "".join(lines))
        # Update only the sources of these crates in the lock file.
        run_build_command(["cargo", "metadata", "--format-version", "1", "--offline"], self.directory)


def build_portable_wheel(into: Path, report: Reporter) -> Path:
    """Build a portable wheel suitable for a package index, and return its path.

    Raises the same errors as ``install_binding``.
    """
    sources = find_sources()
    cargo = find_cargo(sources)
    cache = find_cache()
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _check_tools(cache)
        build_dir = _BuildDirectory(sources, cache, cargo)
        build_dir.prepare()
        _compile(build_dir, into, report, "--locked --compatibility pypi")
    return max(into.glob(f"{PACKAGE.replace('-', '_')}-*.whl"), key=lambda path: path.stat().st_mtime)


def _build(build_dir: _BuildDirectory, wheels: Path, report: Reporter) -> None:
    report("building the cluster store; the first build takes about ten minutes and is cached")
    build_dir.prepare()
    fresh = wheels.with_suffix(".new")
    shutil.rmtree(fresh, ignore_errors=True)
    _compile(build_dir, fresh, report, "--locked")
    fresh.rename(wheels)


def _compile(build_dir: _BuildDirectory, into: Path, report: Reporter, options: str) -> None:
    """Build the wheel into the directory ``into``. ``options`` are passed to maturin."""
    command = _installer_command(
        ["wheel", "--verbose", "--no-deps", "--wheel-dir", str(into), str(build_dir.directory)],
        ["build", "--wheel", "--python", sys.executable, "--out-dir", str(into), str(build_dir.directory)],
    )
    target = build_dir.directory.with_name("target")
    run_build_command(
        command, build_dir.directory, _Progress(report), CARGO_TARGET_DIR=str(target), MATURIN_PEP517_ARGS=options
    )


class _Progress:
    """Periodically reports the compiler's progress."""

    def __init__(self, report: Reporter) -> None:
        self._report = report
        self._count = 0
        self._last = time.monotonic()

    def __call__(self, line: str) -> None:
        if found := re.match(r"\s*Compiling (\S+) v", line):
            self._count += 1
            if time.monotonic() > self._last + PROGRESS_SECONDS:
                self._last = time.monotonic()
                self._report(f"  compiling {found[1]} (crate {self._count} of about 300)")


def _install(wheel: Path) -> None:
    run_build_command(
        _installer_command(
            ["install", "--no-deps", "--force-reinstall", str(wheel)],
            ["pip", "install", "--python", sys.executable, "--no-deps", "--reinstall", str(wheel)],
        ),
        wheel.parent,
    )


def _installer_command(pip: Sequence[str], uv: Sequence[str]) -> list[str]:
    """Return a pip or uv command line. Raises ``NotSupportedHere`` if neither is available."""
    command = choose_installer(["--disable-pip-version-check", *pip], uv)
    if shutil.which(command[0]) is None:
        raise NotSupportedHere(
            "neither pip nor uv is available in this environment", hint=f"{shlex.quote(sys.executable)} -m ensurepip"
        )
    return command


def _check_tools(cache: Path) -> None:
    missing = [name for name in ("git", "cc") if shutil.which(name) is None]
    if missing:
        raise NotSupportedHere(
            f"building the cluster store requires {' and '.join(missing)}, which could not be found",
            hint="Debian and Ubuntu: apt-get install git build-essential; Fedora: dnf install git gcc",
        )
    free = shutil.disk_usage(cache).free
    if free < REQUIRED_BYTES:
        raise NotSupportedHere(
            f"building the cluster store requires {REQUIRED_BYTES >> 30} GiB in {cache}, but only "
            f"{free / (1 << 30):.1f} GiB is free",
            hint="free up disk space, or choose another directory: BLIXARD_CACHE=DIR",
        )


def run_build_command(
    command: Sequence[str], directory: Path, on_output: Reporter | None = None, **variables: str
) -> None:
    """Run a build command, passing each line of output to ``on_output``.

    On failure, raises ``NotSupportedHere`` with the tail of the output.
    """
    last: list[str] = []
    with subprocess.Popen(
        command,
        cwd=directory,
        env=_build_environment() | variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            last = [*last[-29:], line]
            if on_output is not None:
                on_output(line)
    if process.returncode:
        raise NotSupportedHere(
            f"{' '.join(command[:4])} … failed with exit code {process.returncode}:\n{''.join(last).rstrip()}",
            hint="fix the error and rerun this command; the build resumes where it stopped",
        )


def _build_environment() -> dict[str, str]:
    # Add rustup's directory, which is not on the PATH of shells started before Rust was installed.
    return {**os.environ, "PATH": f"{os.environ.get('PATH', os.defpath)}{os.pathsep}{Path.home() / '.cargo' / 'bin'}"}


def _parse_version(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def _list_files(directory: Path) -> Iterator[str]:
    for parent, names, files in os.walk(directory):
        if Path(parent) == directory:
            names[:] = [name for name in names if name not in _BUILT]
        yield from (str((Path(parent) / file).relative_to(directory)) for file in files)


def _evict_old(wheels: Path) -> None:
    kept = sorted(wheels.iterdir(), key=lambda path: path.stat().st_mtime)
    for old in kept[:-MAX_CACHED_WHEELS]:
        shutil.rmtree(old, ignore_errors=True)


def main() -> None:
    try:
        install_binding(lambda line: print(line, file=sys.stderr, flush=True), keep_build=True)
    except NotSupportedHere as error:
        sys.exit(f"{error.message}\n{error.hint or ''}")


if __name__ == "__main__":
    main()
