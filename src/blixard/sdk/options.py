"""Job options, as passed to ``@app.job(**options)``."""

from __future__ import annotations

import datetime as dt
import difflib
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Literal, TypedDict, cast

import msgspec

from blixard.client.grants import find_working_directory, make_absolute, make_grants
from blixard.client.submission import (
    check_start_time,
    collect_dependencies,
    collect_inputs,
    make_unique,
    path_in_job,
)
from blixard.domain.clock import EPOCH, to_microseconds
from blixard.domain.dependency import INPUT_FILES, Dependency, ResultArgument
from blixard.domain.image import Image
from blixard.domain.job import NewJob
from blixard.domain.job_limits import Limit, Share
from blixard.domain.payload import Encoding, FunctionPayload, Payload
from blixard.domain.requirements import Isolation, JobRequirements, VmMode
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.ignored_options import stored_options
from blixard.domain.rules.limits import DEFAULT_OUTPUT_BYTES, MAX_AFTER, MAX_START_DELAY_SECONDS
from blixard.domain.rules.options import OPTIONS, fill_spec
from blixard.domain.sequence import check_sequence
from blixard.domain.spec import (
    DEFAULT_QUEUE,
    WHOLE_NUMBERS,
    JobSpec,
    Warmth,
    app_option_error,
    check_spec,
    replace_image,
)
from blixard.domain.unique import Unique, UniquePolicy, UniqueScope
from blixard.domain.values.option_values import (
    Key,
    check_field_types,
    check_option_values,
    parse_key,
    parse_optional_key,
)
from blixard.errors import InvalidRequest, LimitExceeded, unencodable_error
from blixard.sdk.empty_paths import empty_path_error
from blixard.sdk.parent import Parent
from blixard.sdk.submitting.arguments import BoundCall

SCHEDULE_POLICIES = ("missed", "max_missed", "overlap", "jitter")
NOT_STORED_IN_JOBS = frozenset(("schedule", "timezone", *SCHEDULE_POLICIES, "job_globals"))
"""A sync applies the schedule, and the submitter applies ``job_globals``."""
_PATH_OPTIONS = frozenset({"allow_read", "allow_write", "input", "include"})


RetryKinds = type[BaseException] | str | Sequence[type[BaseException] | str]
"""Exception classes, or their names."""


class OptionArguments(TypedDict, total=False):
    """The keyword arguments of ``@app.job`` and ``JobFunction.options``. ``OPTIONS`` documents each one."""

    name: str
    queue: str
    isolation: str
    retries: int
    retry: RetryPolicy
    retry_on: RetryKinds
    no_retry_on: RetryKinds
    timeout: float | None
    heartbeat_timeout: float | None
    expires: float | None
    total_timeout: float | None
    grace: float | None
    env: Mapping[str, str]
    allow_read: Sequence[str | os.PathLike[str]]
    allow_write: Sequence[str | os.PathLike[str]]
    allow_net: bool | list[str] | tuple[str, ...]
    input: Sequence[str | os.PathLike[str] | Parent] | Mapping[str, str | os.PathLike[str] | bytes | Parent]
    labels: Mapping[str, str]
    prefers: Mapping[str, str]
    resources: Mapping[str, int]
    sticky: Key | None
    limits: Sequence[Limit | str]
    share: Share | Key | None
    cpus: float
    memory_mb: int
    nice: int
    warm: bool | str
    image: Image | str | None
    vm_mode: str
    secrets: Sequence[str]
    tags: Sequence[str]
    encoding: str | None
    include: Sequence[str | os.PathLike[str]]
    priority: int
    run_at: dt.datetime | None
    delay: float | dt.timedelta | None
    schedule: str | float | dt.timedelta | None
    timezone: str
    missed: str
    max_missed: int
    overlap: str
    jitter: float
    unique_key: Key | None
    unique_scope: str | float | dt.timedelta
    unique_policy: str
    sequence: Key | None
    after: Sequence[Parent | Dependency | str] | Parent | Dependency | str
    max_output_bytes: int
    workflow: bool
    cleanup: bool
    at_most_once: bool
    wait_for_quota: bool
    job_globals: Sequence[str]


class JobOptions(msgspec.Struct, frozen=True, kw_only=True):
    """A job's normalized options, with absolute paths and exception names in place of classes.

    ``OPTIONS`` documents each one. ``retry`` includes ``retries``, ``retry_on`` and ``no_retry_on``. Setting ``run_at``
    clears ``delay``, and vice versa.
    """

    name: str | None = None
    queue: str = DEFAULT_QUEUE
    isolation: Isolation = Isolation.STANDARD
    retry: RetryPolicy = RetryPolicy()
    timeout: float | None = None
    heartbeat_timeout: float | None = None
    expires: float | None = None
    total_timeout: float | None = None
    grace: float | None = None
    env: Mapping[str, str] = {}
    allow_read: tuple[str, ...] = ()
    allow_write: tuple[str, ...] = ()
    allow_net: bool | tuple[str, ...] = False
    input: Mapping[str, object] = {}
    """Each file's absolute path or content, or a ``ResultArgument``. msgspec does not support such a union."""
    labels: Mapping[str, str] = {}
    prefers: Mapping[str, str] = {}
    resources: Mapping[str, int] = {}
    sticky: str | None = None
    limits: tuple[Limit, ...] = ()
    share: Share | None = None
    cpus: float | None = None
    memory_mb: int | None = None
    nice: int = 0
    warm: Warmth = False
    image: Image | str | None = None
    vm_mode: VmMode | None = None
    secrets: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    encoding: Encoding | None = None
    """None is the default. It is ``typed``, except that JSON without types is not converted by the annotations."""
    include: tuple[str, ...] = ()
    priority: int = 0
    run_at: dt.datetime | None = None
    delay: float | None = None
    schedule: str | int | None = None
    timezone: str = "UTC"
    missed: Literal["skip", "once", "all"] = "once"
    max_missed: int = 100
    overlap: Literal["allow", "skip"] = "allow"
    jitter: float = 0.0
    unique_key: str | None = None
    unique_scope: str | float = UniqueScope.ACTIVE.value
    unique_policy: UniquePolicy = UniquePolicy.RETURN
    sequence: str | None = None
    after: tuple[Dependency, ...] = ()
    max_output_bytes: int = DEFAULT_OUTPUT_BYTES
    workflow: bool = False
    cleanup: bool = False
    at_most_once: bool = False
    wait_for_quota: bool = False
    job_globals: tuple[str, ...] = ()
    app: str | None = None
    """Not an option: the name of the installed app that declared the function."""
    here: str | None = None
    """Not an option: the value of ``Grants.here``, recorded when the paths were passed."""
    relative_grants: Mapping[str, str] = {}
    """Not an option: the grants that were passed as relative paths, by their absolute form."""
    explicit: frozenset[str] = frozenset()
    """Not an option: the names of the options that the caller set, even if to their defaults."""
    with_empty_path: frozenset[str] = frozenset()
    """Not an option: the names of the options that contain an empty path."""

    def changed(self, arguments: OptionArguments) -> JobOptions:
        """Return a copy with some options replaced. Raises ``InvalidRequest`` for an unknown or invalid option."""
        try:
            return self._replace(arguments)
        except UnicodeEncodeError as error:
            raise unencodable_error(error) from None

    def _replace(self, arguments: OptionArguments) -> JobOptions:
        changes: dict[str, object] = dict(arguments)
        _check_known(changes)
        check_option_values(changes)
        if "retries" in changes:
            if "retry" in changes:
                raise InvalidRequest(
                    "retries and retry are mutually exclusive", field="retries", hint="use only one of them"
                )
            changes["retry"] = msgspec.structs.replace(
                self.retry, retries=_parse_integer("retries", changes.pop("retries"))
            )
        merge_retry_filters(changes, self.retry)
        _normalize_start_time(changes)
        granted = [changes[field] for field in ("allow_read", "allow_write") if field in changes]
        for field, read in _READERS.items():
            if field in changes:
                changes[field] = read(field, changes[field])
        if granted:
            paths = [os.fspath(path) for item in granted for path in cast("Sequence[str | os.PathLike[str]]", item)]
            changes["here"] = find_working_directory(*paths) or self.here
            relative = {make_absolute(path): path for path in paths if not path.startswith("/")}
            changes["relative_grants"] = {**self.relative_grants, **relative}
        _normalize_schedule(changes, self)
        changes["with_empty_path"] = self.with_empty_path.difference(arguments) | _find_empty_paths(arguments)
        changes["explicit"] = self.explicit.union(arguments)
        values = {**msgspec.structs.asdict(self), **changes}
        run_at = values.pop("run_at")  # It is already validated, and msgspec rejects subclasses of datetime.
        try:
            merged = msgspec.convert(values, JobOptions, strict=True)
        except msgspec.ValidationError as error:
            raise _invalid_option_error(error) from error
        merged = msgspec.structs.replace(merged, run_at=run_at)
        merged.check(arguments)
        _check_policies(merged, changes)
        _check_unique(merged._build_unique(), changes)  # noqa: SLF001 -- same class
        return merged

    @property
    def files(self) -> dict[str, Path | bytes]:
        """The local path or content of each input file, keyed by its path inside the job."""
        return {
            job_path: file if isinstance(file, bytes) else Path(str(file))
            for job_path, file in sorted(self.input.items())
            if not isinstance(file, ResultArgument)
        }

    def _build_unique(self) -> Unique | None:
        if self.unique_key is None:
            return None
        try:
            return make_unique(self.unique_key, self.unique_scope, self.unique_policy, "unique")
        except InvalidRequest as error:
            field = "unique_key" if error.field == "unique.key" else "unique_scope"
            raise InvalidRequest(error.message, field=field, hint=_expected_hint(field)) from None

    def model(self) -> NewJob:
        """Return a ``NewJob`` with the per-job options, but without arguments or input files."""
        run_at = None if self.run_at is None else to_microseconds(self.run_at)
        model = NewJob(
            priority=self.priority,
            run_at=run_at,
            delay=self.delay,
            after=self.after,
            unique=self._build_unique(),
            sequence=self.sequence,
        )
        if not self.input:
            return model
        artifacts = tuple(item for item in self.input.values() if isinstance(item, ResultArgument))
        return BoundCall(b"", artifacts).apply_dependencies(model)

    def values(self, names: Iterable[str]) -> dict[str, object]:
        """Return the values of some options, in a form that can be compared."""
        stored = stored_options(self.spec("any", FunctionPayload(function="any:any")))
        return {name: stored[name] if name in stored else getattr(self, name) for name in sorted(names)}

    def child_options(self) -> dict[str, object]:
        """Return the options that a child job would need. Those that it never inherits have the value None."""
        default = JobOptions()
        inherited = stored_options(self.spec("any", FunctionPayload(function="any:any")))
        applied = {"schedule", "timezone", *SCHEDULE_POLICIES} if self.schedule else set()  # applied by the schedule
        applied |= {"encoding"} if self.encoding in {Encoding.TYPED, Encoding.JSON} else set()
        applied.add("sequence")
        return {
            name: inherited.get(name)
            for name in sorted(self.explicit - applied)
            if name in inherited or getattr(self, name) != getattr(default, name)
        }

    def check(self, given: OptionArguments) -> None:
        """Raise ``InvalidRequest`` if the options are invalid, naming one of ``given`` if possible."""
        try:
            WHOLE_NUMBERS["priority"].check("priority", self.priority)
            if self.sequence is not None:
                check_sequence(self.sequence)
            self.spec("any", FunctionPayload(function="any:any"))
        except InvalidRequest as error:
            field = _get_option_name(error.field or "", given)
            hint = error.hint or (f"{field} takes {ACCEPTED_VALUES[field]}" if field in ACCEPTED_VALUES else None)
            raise type(error)(error.message, field=field, hint=hint) from None

    def check_paths(self) -> None:
        """Raise ``InvalidRequest`` if an option contains an empty path."""
        if self.with_empty_path:
            raise empty_path_error(min(self.with_empty_path))

    def check_submission(self, subject: str = "the job", *, is_child: bool = False) -> None:
        """Raise ``InvalidRequest`` if an option cannot be applied to a job that is being submitted.

        The decorator cannot do this. It runs again in every job, which lacks the submitter's variables, and whose code
        may have been stored by an older release.
        """
        self.check_paths()
        if self.timezone != "UTC" and not isinstance(self.schedule, str):
            raise InvalidRequest(
                f"timezone applies only to a cron expression in the schedule option, and {subject} has none",
                field="timezone",
                hint="remove it, or pass it to app.schedule(…)",
            )
        if self.cleanup and not is_child:
            raise InvalidRequest(
                f"cleanup applies only to the children of a workflow, and {subject} is not submitted by one",
                field="cleanup",
                hint='use options(cleanup=False); to run after any outcome of a job, add after=job.when("ended")',
            )
        if "allow_net" in self.explicit and not self.allow_net and self.isolation is Isolation.MINIMAL:
            raise InvalidRequest(
                f"allow_net=False cannot be enforced: {subject} has no sandbox, and so always has network access",
                field="allow_net",
                hint="remove allow_net=False" + ("" if self.app else ', or use isolation="standard"'),
            )

    def spec(self, name: str, payload: Payload) -> JobSpec:
        """Return the validated spec of a job with these options. An image's packages are validated on upload."""
        if self.app is not None and (option := "input" if self.input else "include" if self.include else None):
            raise app_option_error(option, option)
        spec = JobSpec(
            name=name if self.name is None else self.name,
            payload=payload,
            requirements=JobRequirements(app=self.app),
            environment=dict(self.env),
            grants=make_grants(self.allow_read, self.allow_write, here=self.here, **_parse_network(self.allow_net)),
        )
        spec = checked = fill_spec(spec, msgspec.structs.asdict(self))
        if spec.image is not None:  # Decorators also run in jobs, which have neither the lock file nor its parser.
            files = {"lock": "0" * 64, "requirements": ["pyproject.toml"]} if spec.image.local_files else {}
            checked = replace_image(spec, msgspec.structs.replace(spec.image, packages=(), python=None, **files))
        check_spec(checked)
        return spec


ACCEPTED_VALUES = {name: option.takes for name, option in OPTIONS.items()}
"""A description of each option's allowed values, for error messages."""
_OPTION_BY_FIELD = {
    "environment": "env",
    "grants.hosts": "allow_net",
    "grants.places": "allow_read",
    "grants.read": "allow_read",
    "grants.write": "allow_write",
    "requirements.worker_types": "isolation",
}
"""Maps spec fields to options, where their names differ."""


class _Network(TypedDict):
    network: bool
    hosts: tuple[str, ...]


def _parse_network(allowed: bool | tuple[str, ...]) -> _Network:
    if isinstance(allowed, bool):
        return {"network": allowed, "hosts": ()}
    return {"network": False, "hosts": allowed}


def _get_option_name(field: str, supplied: OptionArguments) -> str:
    """Return the option that sets a field of the spec."""
    if (name := field.removeprefix("retry.")) in {"retry_on", "no_retry_on"}:
        return name if name in supplied or "retry" not in supplied else "retry"
    if field.startswith("image."):
        return "image"
    if field.startswith("retry"):
        return "retries" if "retries" in supplied else "retry"
    return _OPTION_BY_FIELD.get(field, field.removeprefix("requirements."))


_CLI_EQUIVALENTS = {
    **{f"retry_{field}": f"retry=RetryPolicy({field}=…)" for field in ("delay", "factor", "max_delay", "jitter")},
    **{f"after_{end}": f"after=job.when({end!r})" for end in ("failed", "ended")},
    "here": "allow_read=['.']",
    "at": "run_at",
    **{name: f"image=blixard.Image({name}=…)" for name in ("packages", "python", "base")},
    "requirements": "image=blixard.Image(lock=…)",
}
"""The Python equivalents of command-line options that have a different name."""


def _check_known(changes: Mapping[str, object]) -> None:
    known = {*JobOptions.__struct_fields__, "retries", "retry_on", "no_retry_on"} - {
        "app",
        "here",
        "relative_grants",
        "explicit",
        "with_empty_path",
    }
    for name in sorted(set(changes) - known):
        close = [_CLI_EQUIVALENTS[name]] if name in _CLI_EQUIVALENTS else difflib.get_close_matches(name, known, n=1)
        suggestion = f"did you mean {close[0]}? " if close else ""
        if name == "id":
            suggestion = "a fixed ID needs a deployed function, app.function(name).options(id=…); otherwise "
        raise InvalidRequest(
            f"unknown option {name!r}", field=name, hint=f"{suggestion}choose from {', '.join(sorted(known))}"
        )


def _parse_integer(field: str, value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise InvalidRequest(f"{field} must be an integer, got {value!r}", field=field, hint=_expected_hint(field))
    return value


def _parse_paths(field: str, value: object) -> tuple[str, ...]:
    """Return the grants with absolute paths, keeping any mount path. Symlinks are not resolved."""
    return tuple(map(make_absolute, _path_list(field, value)))


def _parse_inputs(field: str, value: object) -> dict[str, object]:
    """Return the input files, and a reference to the artifacts of each handle or batch."""
    jobs: list[tuple[str, Parent]] = []
    if isinstance(value, Mapping):
        jobs = [(str(directory), item) for directory, item in value.items() if isinstance(item, Parent)]
        value = {job_path: item for job_path, item in value.items() if not isinstance(item, Parent)}
    elif isinstance(value, list | tuple | Parent):
        items = [value] if isinstance(value, Parent) else value
        jobs = [(".", item) for item in items if isinstance(item, Parent)]
        value = [item for item in items if not isinstance(item, Parent)]
    artifacts = {f"{place}/<{job.id}>": ResultArgument(job=job.id, path=(INPUT_FILES, place)) for place, job in jobs}
    return {**_parse_files(field, value), **artifacts}


def _parse_files(field: str, value: object) -> dict[str, str | bytes]:
    """Return the absolute path or content of each input file, keyed by its path inside the job.

    That path defaults to the file's relative path, or to its base name if it is outside the current directory or given
    as an absolute path.
    """
    pairs = _named_inputs(field, value) if isinstance(value, Mapping) else _unnamed_inputs(field, value)
    files = [
        (job_path, file if isinstance(file, bytes) else os.path.abspath(os.path.expanduser(file)))  # noqa: PTH100, PTH111 -- resolve() follows symlinks
        for job_path, file in pairs
    ]
    try:
        return collect_inputs(
            files,
            field,
            grant=lambda _: "allow_read=[…]",
            rename=lambda path: f'{field}={{"one/{path}": …, "other/{path}": …}}',
        )
    except InvalidRequest as error:
        raise type(error)(error.message, field=field, hint=error.hint) from None


def _named_inputs(field: str, value: Mapping[object, object]) -> list[tuple[str, str | bytes]]:
    for job_path in value:
        if not isinstance(job_path, str):
            raise InvalidRequest(f"{field}: invalid file path {job_path!r}", field=field, hint=_expected_hint(field))
    return [
        (str(job_path), file if isinstance(file, bytes) else _path_to_str(field, file))
        for job_path, file in value.items()
    ]


def _unnamed_inputs(field: str, value: object) -> list[tuple[str, str | bytes]]:
    return [(path_in_job(path, expands_home=True), path) for path in _path_list(field, value)]


def _path_list(field: str, value: object) -> tuple[str, ...]:
    if isinstance(value, str | os.PathLike) or not isinstance(value, Sequence):
        hint = f"{field}=[{str(value)!r}]" if isinstance(value, str | os.PathLike) else _expected_hint(field)
        raise InvalidRequest(f"{field} must be a list of paths", field=field, hint=hint)
    return tuple(_path_to_str(field, path) for path in value)


def _path_to_str(field: str, path: object) -> str:
    if not isinstance(path, str | os.PathLike) or b"\0" in os.fsencode(path):
        raise InvalidRequest(f"{field}: {path!r} is not a path", field=field, hint=_expected_hint(field))
    return os.fspath(path)


def _find_empty_paths(arguments: Mapping[str, object]) -> set[str]:
    """Return the names of the options, already validated, that contain an empty path."""
    listed = {name: arguments[name] for name in _PATH_OPTIONS.intersection(arguments)}
    paths = {name: list(value.values()) if isinstance(value, Mapping) else value for name, value in listed.items()}
    return {name for name, items in paths.items() if isinstance(items, Sequence) and "" in items}


def check_not_scheduled(arguments: OptionArguments) -> None:
    """Raise ``InvalidRequest`` for a schedule in a place that cannot declare one."""
    for name in ("schedule", "timezone"):
        if arguments.get(name) is not None:
            hint = f"declare it with @app.job({name}=…), or call app.schedule(…)"
            raise InvalidRequest(f"{name} cannot be set here", field=name, hint=hint)


def _normalize_start_time(changes: dict[str, object]) -> None:
    """Clear ``delay`` when ``run_at`` is set, and vice versa."""
    check_start_time(changes.get("run_at"), changes.get("delay"), ("run_at", "delay"))
    for name, other in (("run_at", "delay"), ("delay", "run_at")):
        if changes.get(name) is not None:
            changes[other] = None


def _normalize_schedule(changes: dict[str, object], before: JobOptions) -> None:
    schedule = changes.get("schedule")
    if schedule is None:
        return
    from blixard.sdk.submitting.timing import parse_timing  # Imported lazily: only schedules need the cron parser.

    timezone = changes.get("timezone", before.timezone)
    # Decorators also run in jobs, whose image or VM may have neither a cron parser nor time zones.
    timing = parse_timing(
        schedule, timezone if isinstance(timezone, str) else "", check="BLIXARD_JOB_ID" not in os.environ
    )
    changes["schedule"] = timing.cron if timing.cron is not None else timing.every


def _check_policies(options: JobOptions, changes: Mapping[str, object]) -> None:
    """Raise ``InvalidRequest`` if a schedule's policy is out of range, or is not passed together with the schedule."""
    names = [name for name in SCHEDULE_POLICIES if name in changes]
    if not names:
        return
    if changes.get("schedule") is None:
        hint = f"use @app.job(schedule=…, {names[0]}=…) or app.schedule(…, {names[0]}=…)"
        raise InvalidRequest(f"{names[0]} requires a schedule", field=names[0], hint=hint)
    from blixard.domain.schedule import check_policy_limits  # Imported lazily: few jobs have a schedule.

    check_policy_limits(options.max_missed, options.jitter)


def _parse_run_at(field: str, value: object) -> object:
    if value is None:
        return None
    if not isinstance(value, dt.datetime):
        raise InvalidRequest(f"{field} must be a datetime, got {value!r}", field=field, hint=_expected_hint(field))
    if value.utcoffset() is None:
        raise InvalidRequest(
            f"{field} {value} has no time zone",
            field=field,
            hint=f"use {field}=value.astimezone() for the local time zone",
        )
    if value < EPOCH:
        raise InvalidRequest(f"{field} {value} is before 1970", field=field, hint=_expected_hint(field))
    return value


def _parse_delay(field: str, value: object) -> object:
    if value is None:
        return None
    seconds = value.total_seconds() if isinstance(value, dt.timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise InvalidRequest(f"invalid {field}: {value!r}", field=field, hint=_expected_hint(field))
    if not 0 <= seconds <= MAX_START_DELAY_SECONDS:
        raise InvalidRequest(
            f"{field} must be between 0 and {MAX_START_DELAY_SECONDS:.0f} s (MAX_START_DELAY_SECONDS), got {seconds:g}",
            field=field,
            hint=_expected_hint(field),
        )
    return float(seconds)


def _parse_unique_scope(field: str, value: object) -> object:
    if isinstance(value, dt.timedelta):
        return value.total_seconds()
    if value == UniqueScope.TIME or (isinstance(value, str) and value not in set(UniqueScope)):
        raise InvalidRequest(f"invalid {field}: {value!r}", field=field, hint=_expected_hint(field))
    return value


def _check_unique(unique: Unique | None, changes: Mapping[str, object]) -> None:
    """Raise ``InvalidRequest`` if a scope or policy is set without a unique key."""
    if unique is None:
        for field in ("unique_scope", "unique_policy"):
            if field in changes:
                raise InvalidRequest(f"{field} requires a unique_key", field=field)


def _parse_dependencies(field: str, value: object) -> tuple[Dependency, ...]:
    if isinstance(value, Parent | Dependency | str):
        value = [value]
    if not isinstance(value, Sequence):
        raise InvalidRequest(f"invalid {field}: {value!r}", field=field, hint=_expected_hint(field))
    dependencies = collect_dependencies((field, _parse_dependency(field, item)) for item in value)
    if len(dependencies) > MAX_AFTER:
        raise LimitExceeded(
            f"{field} lists {len(dependencies)} jobs; the limit is {MAX_AFTER} (MAX_AFTER)", field=field
        )
    return dependencies


def _parse_dependency(field: str, item: object) -> Dependency:
    if not isinstance(item, Parent | Dependency | str):
        raise InvalidRequest(f"{field}: {item!r} is not a job", field=field, hint=_expected_hint(field))
    return item if isinstance(item, Dependency) else Dependency(job=item if isinstance(item, str) else item.id)


def _expected_hint(field: str) -> str:
    return f"{field} takes {ACCEPTED_VALUES[field]}"


def _invalid_option_error(error: msgspec.ValidationError) -> InvalidRequest:
    text, _, location = str(error).partition(" - at `$.")
    field = location.rstrip("`").partition("[")[0].partition(".")[0] or None
    return InvalidRequest(
        f"{field or 'an option'}: {text}", field=field, hint=_expected_hint(field) if field in ACCEPTED_VALUES else None
    )


def _parse_limits(field: str, value: object) -> tuple[Limit, ...]:
    if isinstance(value, str | Limit) or not isinstance(value, Sequence):
        hint = f"{field}=[{value!r}]" if isinstance(value, str | Limit) else _expected_hint(field)
        raise InvalidRequest(f"{field} must be a list of limits", field=field, hint=hint)
    invalid = [item for item in value if not isinstance(item, str | Limit)]
    if invalid:
        raise InvalidRequest(f"{field}: {invalid[0]!r} is not a limit", field=field, hint=_expected_hint(field))
    limits = (Limit(item) if isinstance(item, str) else item for item in value)
    return tuple(check_field_types(field, Limit(limit.name, parse_key(field, limit.key))) for limit in limits)


def _parse_share(field: str, value: object) -> Share | None:
    if isinstance(value, Share):
        return check_field_types(field, Share(parse_key(field, value.key), value.weight))
    return None if value is None else Share(parse_key(field, value))


def _parse_image(field: str, value: object) -> Image | str | None:
    if not isinstance(value, Image | str | None):
        raise InvalidRequest(f"{field}: {value!r} is not an image", field=field, hint=_expected_hint(field))
    return check_field_types(field, value).with_absolute_paths() if isinstance(value, Image) else value


_READERS: Mapping[str, Callable[[str, object], object]] = {
    **dict.fromkeys(("sticky", "unique_key", "sequence"), parse_optional_key),
    "limits": _parse_limits,
    "share": _parse_share,
    "image": _parse_image,
    "allow_read": _parse_paths,
    "allow_write": _parse_paths,
    "include": _path_list,
    "input": _parse_inputs,
    "run_at": _parse_run_at,
    "delay": _parse_delay,
    "after": _parse_dependencies,
    "unique_scope": _parse_unique_scope,
}
"""The function that validates and converts each option's value."""


_HINT = "pass exception classes or their names, such as (ConnectionError, 'TimedOut', 'ExitCode:75')"


def merge_retry_filters(changes: dict[str, object], before: RetryPolicy) -> None:
    """Merge ``retry_on`` and ``no_retry_on`` into the retry policy as class names. Raises ``InvalidRequest``."""
    policy = changes.get("retry", before)
    if not isinstance(policy, RetryPolicy):
        return  # A later check rejects this value.
    for field in ("retry_on", "no_retry_on"):
        kinds = changes.pop(field) if field in changes else getattr(policy, field)
        policy = msgspec.structs.replace(policy, **{field: _exception_names(field, kinds)})
    changes["retry"] = check_field_types("retry", policy)


def _exception_names(field: str, kinds: object) -> tuple[str, ...]:
    listed = [kinds] if isinstance(kinds, type | str) else kinds
    if not isinstance(listed, Sequence):
        raise InvalidRequest(f"{field} is {kinds!r}, which is not an exception class", field=field, hint=_HINT)
    return tuple(_exception_name(field, kind) for kind in listed)


def _exception_name(field: str, kind: object) -> str:
    if isinstance(kind, str):
        return kind
    if not isinstance(kind, type) or not issubclass(kind, BaseException):
        raise InvalidRequest(f"{field}: {kind!r} is not an exception class", field=field, hint=_HINT)
    # Jobs import the program's ``__main__`` under another name.
    is_unqualified = kind.__module__ in {"builtins", "__main__"}
    return kind.__qualname__ if is_unqualified else f"{kind.__module__}.{kind.__qualname__}"
