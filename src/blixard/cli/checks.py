"""The checks run by `blixard doctor`. An exception in a check is reported as its result."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import enum
import functools
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec
lazy import apsw

from blixard.cli.invocation import Invocation
from blixard.core.services.cluster import MIN_FREE_BYTES
from blixard.domain.requirements import WITHOUT_SANDBOX, Isolation, JobRequirements, WorkerType, check_policy
from blixard.domain.spec import DEFAULT_QUEUE
from blixard.errors import BlixardError, ConfigError, NotSupportedHere, StoreUnavailable
from blixard.protocol.route import Scope
from blixard.protocol.tokens import E2bUse, TokenView
from blixard.system.platforms import IS_LINUX, IS_MACOS, USE_LINUX
lazy from blixard.cli.local_vms import vm_directory
lazy from blixard.cli.trial_job import run_trial_job
lazy from blixard.config.recorded import read_recorded
lazy from blixard.config.settings import Settings
lazy from blixard.core.services.views import token_view
lazy from blixard.core.storage.repositories.teams.tokens import StoredToken
lazy from blixard.core.storage.sqlite.existing import read_table
lazy from blixard.embedded.client import is_served
lazy from blixard.execution.backends.contract import BackendInfo, BackendSettings, ExecutionBackend
lazy from blixard.execution.backends.findings import ProbeCache
lazy from blixard.execution.backends.sandbox.cgroups import CONTROLLERS, find_hierarchies
lazy from blixard.execution.backends.sandbox.probe import suggest_fix
lazy from blixard.execution.vm.hypervisor.bubblewrap import find_bubblewrap
lazy from blixard.execution.vm.image.store import ImageStore
lazy from blixard.execution.vm.setup import PROCESSOR, list_missing
lazy from blixard.execution.worker.microvm import VM_ISOLATIONS, UnavailableVmBackend
lazy from blixard.infrastructure import ProductionInfrastructureFactory
lazy from blixard.infrastructure.vms import create_hypervisor, hypervisor_name
lazy from blixard.infrastructure.workers import WORKER_TYPES
lazy from blixard.system.filesystem import check_local

DEFAULT_JOBS = "default jobs"
"""The check of jobs that request no isolation level. Its status is ``LIMITED`` if they could not be tested."""
_CLIENT_CHECKS = {"python", "server", "clock"}
_LINUX_CHECKS = {"user namespaces", "bubblewrap", "cgroups", "virtual machines"}
SERVER_SECONDS = 5.0
MAX_NAMED_TOKENS = 10
CLONE_SECONDS = 30.0
"""Timeout for cloning a VM, which usually takes less than a second."""


class Status(enum.StrEnum):
    OK = "ok"
    LIMITED = "limited"
    """Works, but with restrictions."""
    MISSING = "missing"


class CheckResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one check.

    ``fix`` explains how to get what is missing. ``essential`` is true if Blixard cannot work without it. For an
    isolation level that works with restrictions, ``restrictions`` lists the individual parts of ``fix``.
    """

    check: str
    status: Status
    found: str
    fix: str = ""
    essential: bool = False
    restrictions: tuple[str, ...] = ()


def run_checks(invocation: Invocation) -> list[CheckResult]:
    """Run all checks. Raises only ``ConfigError``, because the checks need valid settings."""
    settings = invocation.config.settings
    checks: list[tuple[str, Callable[[], Iterator[CheckResult]]]] = [
        ("python", _check_python),
        ("sqlite", _check_sqlite),
        ("data directory", lambda: _check_data_dir(settings.storage.data_dir)),
        ("user namespaces", _check_user_namespaces),
        ("bubblewrap", _check_bubblewrap),
        ("cgroups", _check_cgroups),
        ("backends", lambda: _check_backends(invocation)),
        ("virtual machines", lambda: _check_vms(invocation)),
        ("server", lambda: _check_server(invocation)),
        ("E2B keys", lambda: _check_e2b_keys(invocation)),
        ("clock", _check_clock),
    ]
    if not (IS_LINUX or IS_MACOS):
        return [finding for name, check in checks if name in _CLIENT_CHECKS for finding in _run_guarded(name, check)]
    skipped = set() if IS_LINUX else _LINUX_CHECKS
    findings = [finding for name, check in checks if name not in skipped for finding in _run_guarded(name, check)]
    if _find_missing(findings, "hypervisor"):
        for isolation in Isolation:
            _mark_missing(findings, f"{WorkerType.MICROVM} jobs, {isolation}", "the hypervisor does not work")
    default_jobs = _run_guarded(DEFAULT_JOBS, lambda: _check_default_jobs(invocation, findings))
    if default_jobs[0].status is Status.MISSING and _is_meant_for_default_jobs(invocation):
        default_jobs = [msgspec.structs.replace(default_jobs[0], essential=True)]
    return findings + default_jobs


def _is_meant_for_default_jobs(invocation: Invocation) -> bool:
    """Return false for a mere client, a server without a worker, and a host whose settings select other jobs."""
    settings = invocation.config.settings
    if settings.sandbox.minimum_isolation == "maximum" or _find_exclusion(settings):
        return False
    if "standard" in settings.worker.require:
        return True
    with contextlib.suppress(OSError, StoreUnavailable):  # Another check reports an unusable directory.
        if is_served(settings.storage.data_dir):
            return read_recorded(settings.storage.data_dir).has_worker
    return not invocation.is_remote or _has_worker_token(invocation)


def _has_worker_token(invocation: Invocation) -> bool:
    async def fetch() -> tuple[Scope, ...]:
        async with asyncio.timeout(SERVER_SECONDS), invocation.connect() as client:
            return (await client.whoami()).scopes

    try:
        scopes = invocation.run(fetch())
    except BlixardError, TimeoutError:  # Another check reports an outage.
        return False
    return Scope.WORKER in scopes and {Scope.ADMIN, Scope.OWNER}.isdisjoint(scopes)


def _find_missing(findings: list[CheckResult], name: str) -> CheckResult | None:
    return next((item for item in findings if item.check == name and item.status is Status.MISSING), None)


def _mark_missing(findings: list[CheckResult], name: str, found: str, fix: str = "") -> None:
    """Correct the result of a probe that a later, more thorough check has disproved."""
    for index, item in enumerate(findings):
        if item.check == name and item.status is not Status.MISSING:
            findings[index] = CheckResult(check=name, status=Status.MISSING, found=found, fix=fix)


def _check_default_jobs(invocation: Invocation, findings: list[CheckResult]) -> Iterator[CheckResult]:
    """Run a job at the default level. Suggest ``minimal`` instead only if a job has run at that level."""
    result = functools.partial(CheckResult, check=DEFAULT_JOBS)
    try:
        isolation = _read_default_isolation(invocation)
        if _try_job(invocation, isolation, findings):
            yield result(status=Status.OK, found=f"a test job ran with {isolation} isolation")
            return
        allows_minimal = invocation.config.settings.sandbox.minimum_isolation == "minimal"
        has_minimal = allows_minimal and _try_job(invocation, Isolation.MINIMAL, findings)
        # A client's setting would also turn off the sandboxes on the server's workers.
        fix = WITHOUT_SANDBOX if has_minimal and not invocation.is_remote else ""
        yield result(status=Status.MISSING, found=f"{isolation} isolation does not work on this host", fix=fix)
    except (OSError, StoreUnavailable) as error:
        fix = "set TMPDIR to a writable directory on a local disk"
        yield result(status=Status.LIMITED, found=f"no temporary store for a test job: {error}", fix=fix)
    except BlixardError as error:
        yield result(status=Status.MISSING, found=error.message, fix=error.hint or "")


def _read_default_isolation(invocation: Invocation) -> Isolation:
    """Return the level of default jobs. Raises ``BlixardError`` if the settings rule them out on this host."""
    settings = invocation.config.settings
    isolation = Isolation(invocation.config.get_default_isolation())
    check_policy(JobRequirements(isolation=isolation), Isolation(settings.sandbox.minimum_isolation))
    if exclusion := _find_exclusion(settings):
        raise exclusion
    return isolation


def _find_exclusion(settings: Settings) -> ConfigError | None:
    for key, values, needed in (
        ("worker.types", settings.worker.types, WorkerType.PROCESS),
        ("worker.queues", settings.worker.queues, DEFAULT_QUEUE),
    ):
        if values and needed not in values:
            return ConfigError(f"{key} excludes them", hint=f"to run them on this host, add {needed} to {key}")
    return None


def _try_job(invocation: Invocation, isolation: Isolation, findings: list[CheckResult]) -> bool:
    """Return whether a job runs at this level, and record a failure in ``findings``."""
    name = f"{WorkerType.PROCESS} jobs, {isolation}"
    if _find_missing(findings, name):
        return False
    try:
        invocation.run(run_trial_job(invocation.config.settings, isolation))
    except StoreUnavailable:
        raise  # The temporary store says nothing about jobs.
    except BlixardError as error:
        hint = error.hint or ""
        fix = "" if "blixard doctor" in hint else hint
        _mark_missing(findings, name, f"a test job failed: {error.message}", fix)
        return False
    return True


def _run_guarded(name: str, check: Callable[[], Iterator[CheckResult]]) -> list[CheckResult]:
    try:
        return list(check())
    except Exception as error:  # noqa: BLE001 -- any error is reported as a failed check
        return [_describe_error(name, error)]


def _describe_error(name: str, error: Exception) -> CheckResult:
    if isinstance(error, NotSupportedHere):
        return CheckResult(check=name, status=Status.MISSING, found=error.message, fix=error.hint or "")
    return CheckResult(check=name, status=Status.MISSING, found=f"{type(error).__name__}: {error}")


def _check_python() -> Iterator[CheckResult]:
    yield CheckResult(
        check="python",
        status=Status.OK,
        found=f"{platform.python_implementation()} {platform.python_version()} in {sys.prefix}",
        essential=True,
    )


def _check_sqlite() -> Iterator[CheckResult]:
    yield CheckResult(check="sqlite", status=Status.OK, found=f"{apsw.sqlite_lib_version()} (via apsw)", essential=True)


def _check_data_dir(path: Path) -> Iterator[CheckResult]:
    existing = next(candidate for candidate in (path, *path.parents) if candidate.exists())
    name = "data directory"
    if not existing.is_dir() or not os.access(existing, os.W_OK):
        fix = "choose another directory with --data-dir DIR or BLIXARD_STORAGE__DATA_DIR"
        yield CheckResult(
            check=name,
            status=Status.MISSING,
            found=f"{path}: {existing} is not a writable directory",
            fix=fix,
            essential=True,
        )
        return
    try:
        check_local(existing)
    except BlixardError as error:
        yield CheckResult(check=name, status=Status.MISSING, found=error.message, fix=error.hint or "", essential=True)
        return
    free = shutil.disk_usage(existing).free
    yield CheckResult(
        check=name,
        status=Status.OK if free >= MIN_FREE_BYTES else Status.LIMITED,
        found=f"{path}{'' if path.exists() else ' (not created yet)'}, {free / 2**30:.1f} GiB free",
        fix="" if free >= MIN_FREE_BYTES else "free up disk space: new jobs are rejected when the disk is full",
        essential=True,
    )


def _check_user_namespaces() -> Iterator[CheckResult]:
    """Try to create a user namespace. The sysctls are not conclusive: an AppArmor profile can exempt a program."""
    name = "user namespaces"
    if failure := _try_user_namespace():
        found, fix = f"creation failed: {failure}", suggest_fix(f"unshare: {failure}")
        yield CheckResult(check=name, status=Status.MISSING, found=found, fix=fix)
        return
    limit = _read("/proc/sys/user/max_user_namespaces")
    yield CheckResult(check=name, status=Status.OK, found=f"allowed, up to {limit or 'an unknown number'}")


def _try_user_namespace() -> str | None:
    """Create a user namespace and a mount namespace in a child process. Return the kernel's error, if any.

    Ubuntu lets a program without an AppArmor profile create the first, but denies the capability that the second needs.
    """
    program = (
        "import ctypes, os; c = ctypes.CDLL(None, use_errno=True); "
        "os._exit((c.unshare(0x10000000) or c.unshare(0x20000)) and ctypes.get_errno())"
    )
    code = subprocess.run([sys.executable, "-I", "-S", "-c", program], check=False).returncode
    return os.strerror(code) if code else None


def _check_bubblewrap() -> Iterator[CheckResult]:
    try:
        path, version = find_bubblewrap()
    except NotSupportedHere as error:
        yield CheckResult(check="bubblewrap", status=Status.MISSING, found=error.message, fix=error.hint or "")
    else:
        yield CheckResult(check="bubblewrap", status=Status.OK, found=f"{path}, version {version[0]}.{version[1]}")


def _check_cgroups() -> Iterator[CheckResult]:
    """Find out which cgroup limits a worker with this process's privileges can set, by trying to set them."""
    available = {name: hierarchy for hierarchy in find_hierarchies() for name in hierarchy.controllers}
    missing = [name for name in CONTROLLERS if name not in available]
    directories = ", ".join(sorted({f"{available[name].directory} (v{available[name].version})" for name in available}))
    limited = (
        f"per-job limits are available for {', '.join(sorted(available))}: {directories}"
        if available
        else "per-job limits are not available in this shell session"
    )
    yield CheckResult(
        check="cgroups",
        status=Status.LIMITED if missing else Status.OK,
        found=f"{limited}; {', '.join(missing)} cannot be limited" if available and missing else limited,
        fix=_explain_cgroups(missing),
    )


def _explain_cgroups(missing: Sequence[str]) -> str:
    """Return advice on how to enable the missing cgroup controllers."""
    if not missing:
        return ""
    if (
        "memory" in missing and "cgroup_disable=memory" in _read("/proc/cmdline").split()
    ):  # the default on Raspberry Pi OS
        return (
            "the memory cgroup is disabled in the kernel: add cgroup_enable=memory to its command line "
            "(Raspberry Pi: /boot/firmware/cmdline.txt) and restart"
        )
    return (
        "run the worker in a delegated unit: systemd-run --user --scope -p Delegate=yes blixard worker, or a service "
        "with Delegate=yes; this check cannot detect such a service, but limits still apply to its jobs"
    )


def _read(path: str) -> str:
    try:
        return Path(path).read_text().strip()
    except OSError:
        return ""


def _check_backends(invocation: Invocation) -> Iterator[CheckResult]:
    factory = ProductionInfrastructureFactory(invocation.config.settings)
    with tempfile.TemporaryDirectory(prefix="blixard-doctor-") as scratch:
        for worker_type in WORKER_TYPES:
            backends: dict[Isolation, ExecutionBackend]
            try:
                if worker_type is WorkerType.MICROVM and (reason := factory.missing_for_vms()):
                    backends = dict.fromkeys(VM_ISOLATIONS, UnavailableVmBackend(reason))  # The factory would log it.
                else:
                    backends = factory.create_backends(worker_type, BackendSettings(scratch=Path(scratch)))
            except Exception as error:  # noqa: BLE001 -- any error is reported as a failed check
                yield _describe_error(f"{worker_type} jobs", error)
                continue
            for isolation, backend in backends.items():
                yield _check_backend(worker_type, isolation, backend)


def _check_vms(invocation: Invocation) -> Iterator[CheckResult]:
    """Check the prerequisites for VMs, whether VMs run on this host, and whether the image has been built."""
    settings, name = invocation.config.settings, "virtual machines"
    if settings.vm.skip:
        fix = "unset SKIP_VM_MANAGER, or vm.skip in the configuration"
        yield CheckResult(check=name, status=Status.MISSING, found="disabled", fix=fix)
        return
    image = ImageStore(vm_directory(invocation) / "images").names().get(settings.vm.image, "")
    missing = list_missing(hypervisor_name(settings))
    for finding in missing:
        status = Status.LIMITED if finding.builds and image else Status.MISSING
        yield CheckResult(
            check=name, status=status, found=f"no {finding.name}, which {finding.purpose}", fix=finding.fix
        )
    if any(finding.name == PROCESSOR for finding in missing):
        return
    if all(finding.builds for finding in missing):
        yield _check_hypervisor(invocation, vm_directory(invocation))
    yield CheckResult(
        check="guest image",
        status=Status.OK if image else Status.LIMITED,
        found=f"{settings.vm.image}: {image[:12]}" if image else f"{settings.vm.image} has not been built yet",
        fix=""
        if image
        else "run `blixard vm setup` to build it now; otherwise it is built for the first job, which takes a minute",
    )


def _check_hypervisor(invocation: Invocation, directory: Path) -> CheckResult:
    """Clone a VM, as every job does, because a hypervisor that starts may still fail to clone."""
    name = "hypervisor"

    async def clone(scratch: Path) -> None:
        async with asyncio.timeout(CLONE_SECONDS):
            await hypervisor.try_clone(scratch)

    with tempfile.TemporaryDirectory(prefix="blixard-doctor-") as scratch:
        scratch_cache = ProbeCache(Path(scratch))  # A check must neither read nor update the real cache.
        hypervisor = create_hypervisor(
            invocation.config.settings, directory if directory.is_dir() else Path(scratch), scratch_cache
        )
        info = hypervisor.info(retry=True)
        if info.accelerator is None:
            return CheckResult(
                check=name, status=Status.MISSING, found=f"{info.name} cannot run here", fix=info.missing
            )
        try:
            invocation.run(clone(Path(scratch)))
        except (BlixardError, TimeoutError) as error:
            found = f"{info.name} {info.version} cannot clone a VM: {error or f'timed out after {CLONE_SECONDS:g} s'}"
            fix = f"install another version of {hypervisor.program.title}"
            return CheckResult(check=name, status=Status.MISSING, found=found, fix=fix)
        finally:
            hypervisor.close()
    slow = info.accelerator != "kvm"
    return CheckResult(
        check=name,
        status=Status.LIMITED if slow or info.notes else Status.OK,
        found=f"{info.name} {info.version} with {info.accelerator}{', which is slower than KVM' if slow else ''}",
        fix="; ".join(info.notes),
    )


def _check_backend(worker_type: WorkerType, isolation: Isolation, backend: ExecutionBackend) -> CheckResult:
    try:
        info = backend.info()
    except Exception as error:  # noqa: BLE001 -- any error is reported as a failed check
        return CheckResult(
            check=f"{worker_type} jobs, {isolation}", status=Status.MISSING, found=f"{type(error).__name__}: {error}"
        )
    return _backend_result(worker_type, isolation, info)


def _backend_result(worker_type: WorkerType, isolation: Isolation, info: BackendInfo) -> CheckResult:
    name = f"{worker_type} jobs, {isolation}"
    if isolation not in info.isolations:
        fix = info.missing.get(isolation, "reason unknown")
        return CheckResult(check=name, status=Status.MISSING, found="not available on this host", fix=fix)
    notes = [
        note.removeprefix(f"{isolation}: ")
        for note in info.notes
        if not note.startswith(tuple(f"{other}:" for other in Isolation if other != isolation))
    ]
    return CheckResult(
        check=name,
        status=Status.LIMITED if notes else Status.OK,
        found=f"works{' with restrictions' if notes else ''}: {', '.join(sorted(info.runtimes))}",
        fix="; ".join(notes),
        restrictions=tuple(notes),
    )


def _check_server(invocation: Invocation) -> Iterator[CheckResult]:
    settings = invocation.config.settings
    if not settings.server.url and not (IS_LINUX or IS_MACOS):
        found = "not configured, and jobs run only on Linux and macOS"
        yield CheckResult(check="server", status=Status.MISSING, found=found, fix=USE_LINUX, essential=True)
        return
    if not settings.server.url and not is_served(settings.storage.data_dir):
        yield CheckResult(
            check="server", status=Status.OK, found="not configured: jobs run in the local data directory"
        )
        return
    where = settings.server.url or f"the server for {settings.storage.data_dir}"

    async def probe() -> str:
        async with asyncio.timeout(SERVER_SECONDS), invocation.connect() as client:
            health = await client.health()
        return f"{where}: {health.status}, version {health.version}"

    try:
        yield CheckResult(check="server", status=Status.OK, found=invocation.run(probe()))
    except (BlixardError, TimeoutError) as error:
        fix = (
            error.hint if isinstance(error, BlixardError) else None
        ) or "check that the server is running, or start one with `blixard serve`"
        yield CheckResult(
            check="server", status=Status.MISSING, found=f"{where}: {error or 'no response'}", fix=fix, essential=True
        )


def _check_e2b_keys(invocation: Invocation) -> Iterator[CheckResult]:
    """Report valid tokens that agents may hold as E2B keys, although they also work on the main API."""
    now = dt.datetime.now(dt.UTC)
    valid = [t for t in _list_tokens(invocation) if not t.revoked_at and (t.expires_at is None or t.expires_at > now)]
    used = [token for token in valid if token.e2b is E2bUse.USED]
    older = [token for token in valid if token.e2b is E2bUse.UNKNOWN and Scope.SUBMIT in token.scopes]
    for tokens, what in ((used, "tokens used as E2B keys"), (older, "tokens from before 0.4 that may be E2B keys")):
        names = [f"{token.name} ({token.id} in {token.namespace})" for token in tokens[:MAX_NAMED_TOKENS]]
        more = f" and {len(tokens) - len(names)} more" if len(tokens) > len(names) else ""
        if tokens:
            yield CheckResult(
                check="E2B keys",
                status=Status.LIMITED if used or invocation.config.settings.server.e2b_port else Status.OK,
                found=f"{what}: {', '.join(names)}{more}",
                fix="replace those that E2B clients use, because they also give access to the main API: "
                "`blixard token create NAME --e2b`, then `blixard token revoke ID`",
            )


def _list_tokens(invocation: Invocation) -> list[TokenView]:
    """Return all tokens in the data directory, or those of a remote server that the caller may see."""

    async def fetch() -> list[TokenView]:
        async with asyncio.timeout(SERVER_SECONDS), invocation.connect() as client:
            return await client.tokens()

    settings = invocation.config.settings
    if settings.server.url:
        try:
            return invocation.run(fetch())
        except BlixardError, TimeoutError:  # Only admins can list tokens, and another check reports an outage.
            return []
    path = settings.storage.data_dir / "blixard.db"
    rows = read_table(path, "tokens") if os.access(path, os.R_OK) else []  # A client would upgrade the schema.
    rows = [{"e2b": E2bUse.UNKNOWN, **row, "scopes": msgspec.json.decode(str(row["scopes"]))} for row in rows]
    return [token_view(token) for token in msgspec.convert(rows, list[StoredToken])]


def _check_clock() -> Iterator[CheckResult]:
    now = dt.datetime.now(dt.UTC)
    is_behind = now.year < 2026
    yield CheckResult(
        check="clock",
        status=Status.LIMITED if is_behind else Status.OK,
        found=now.strftime("%Y-%m-%d %H:%M:%S UTC"),
        fix=(
            "correct the system clock: it is running behind, so ages and expiry times will be wrong (leases are not "
            "affected)"
        )
        if is_behind
        else "",
    )
