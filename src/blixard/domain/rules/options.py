"""The table of job options: the meaning, accepted values and command-line form of each.

An option named after a field of ``JobSpec`` or ``JobRequirements`` sets that field. The Python API, the CLI and
docs/reference/sdk.md are all derived from this table. Only the argument types are declared separately, in
``sdk/options.py``, where type checkers can see them.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import NamedTuple, cast

import msgspec

from blixard.domain.image import Image
from blixard.domain.payload import Encoding
from blixard.domain.requirements import DEFAULT_ISOLATION_VARIABLE, Isolation, JobRequirements, VmMode
from blixard.domain.spec import WHOLE_NUMBERS, JobSpec, replace_image
from blixard.domain.unique import UniquePolicy

PERMISSIONS_HEADING = "Permissions"
RETRIES_HEADING = "Retries and time limits"
IMAGE_HEADING = "Packages and image"
PLACEMENT_HEADING = "Placement and limits"


class Form(enum.Enum):
    """The syntax of a command-line value. Plural forms are repeatable."""

    TEXT = enum.auto()
    NUMBER = enum.auto()
    WHOLE = enum.auto()
    CHOICE = enum.auto()
    TIME = enum.auto()
    SIZE = enum.auto()
    SHARE = enum.auto()
    WORDS = enum.auto()
    LABELS = enum.auto()
    AMOUNTS = enum.auto()
    LIMITS = enum.auto()
    BOOLEAN = enum.auto()
    SWITCH = enum.auto()
    """The bare flag means True. A value can be attached only with ``=``."""


class OptionFlag(NamedTuple):
    """The command-line flag of an option.

    ``name`` is set if it differs from the option's name. ``heading`` is the help section; None selects the general one.
    """

    form: Form
    metavar: str
    help: str
    name: str | None = None
    heading: str | None = None
    choices: type[enum.StrEnum] | None = None


class Option(NamedTuple):
    """A job option.

    ``kind``, ``default`` and ``means`` are Markdown columns of the reference table. ``takes`` is the hint shown for an
    invalid value. ``flag`` is set if the command-line value goes into the spec unchanged; ``cli/parsing/options.py``
    declares the other flags, such as those for retries and grants.
    """

    kind: str
    default: str
    takes: str
    means: str
    flag: OptionFlag | None = None


def _integer_option(
    name: str, means: str, help_text: str | None = None, *, default: str = "0", heading: str | None = None
) -> Option:
    """Define an integer option bounded by ``WHOLE_NUMBERS``. ``help_text`` is its flag's help, or None for no flag."""
    bounds = f"{WHOLE_NUMBERS[name].least:,} to {WHOLE_NUMBERS[name].most:,}"
    return Option(
        kind="`int`",
        default=default,
        takes=f"a whole number from {bounds.replace(',', '')}",
        means=f"{means}; {bounds}",
        flag=None
        if help_text is None
        else OptionFlag(Form.WHOLE, "N", f"{help_text} {bounds}.  [default: {default}]", heading=heading),
    )


OPTIONS: Mapping[str, Option] = MappingProxyType(
    {
        "name": Option(
            kind="`str`",
            default="`app.function`",
            takes="a display name",
            means="display name",
        ),
        "queue": Option(
            kind="`str`",
            default='`"default"`',
            takes="the name of a queue",
            means="queue to submit to; workers can be restricted to certain queues",
            flag=OptionFlag(Form.TEXT, "NAME", "Queue to submit to."),
        ),
        "isolation": Option(
            kind="`str`",
            default='`"standard"`',
            takes=f"one of {', '.join(Isolation)}",
            means="`minimal`, `standard` or `maximum` ([isolation](../concepts/isolation.md))",
            flag=OptionFlag(
                Form.CHOICE,
                "LEVEL",
                "Isolation level: minimal, standard or maximum. Default: standard (sandbox.default_isolation).",
                choices=Isolation,
            ),
        ),
        "retries": Option(
            kind="`int`",
            default="0",
            takes="a non-negative integer",
            means="number of retries after a failed attempt; shorthand for `retry=RetryPolicy(retries=n)`",
        ),
        "retry": Option(
            kind="`RetryPolicy`",
            default="no retries",
            takes="a blixard.RetryPolicy",
            means="`retries`, `delay` (1 s), `factor` (2), `max_delay` (300 s), `jitter` (0.1), `max_lost` (3)",
        ),
        "retry_on": Option(
            kind="exception classes or their names",
            default="any",
            takes="exception classes or their names, such as (ConnectionError, 'TimedOut', 'ExitCode:75')",
            means="retry only on these errors ([retries](../how-to/retries.md))",
        ),
        "no_retry_on": Option(
            kind="exception classes or their names",
            default="none",
            takes="exception classes or their names, such as (ValueError,)",
            means="never retry on these errors",
        ),
        "at_most_once": Option(
            kind="`bool`",
            default="`False`",
            takes="True or False",
            means="fail with `WorkerLost`, instead of running again, if a crash or a worker's shutdown interrupts the "
            "job; `retries` still apply to errors and timeouts",
            flag=OptionFlag(
                Form.BOOLEAN,
                "",
                "Fail the job instead of repeating it if its worker crashes or is stopped.",
                heading=RETRIES_HEADING,
            ),
        ),
        "timeout": Option(
            kind="`float` or `None`",
            default="none",
            takes="a number of seconds, such as 30 or 0.5, or None for no limit",
            means="time limit per attempt, in seconds",
            flag=OptionFlag(Form.TIME, "TIME", "Time limit per attempt: 30s, 5m."),
        ),
        "heartbeat_timeout": Option(
            kind="`float` or `None`",
            default="none",
            takes="a number of seconds, such as 30, or None for no limit",
            means="maximum seconds between calls to `heartbeat` or `progress`; exceeding it counts as a timeout",
            flag=OptionFlag(
                Form.TIME,
                "TIME",
                "Fail an attempt that sends no heartbeat or progress for this long: 30s.",
                name="heartbeat",
                heading=RETRIES_HEADING,
            ),
        ),
        "expires": Option(
            kind="`float` or `None`",
            default="none",
            takes="a number of seconds, such as 3600, or None for no limit",
            means="maximum seconds from the due time to the first start; exceeding it fails the job with `JobExpired`",
            flag=OptionFlag(
                Form.TIME, "TIME", "Fail the job if it has not started within this time: 1h.", heading=RETRIES_HEADING
            ),
        ),
        "total_timeout": Option(
            kind="`float` or `None`",
            default="none",
            takes="a number of seconds, such as 3600, or None for no limit",
            means="time limit in seconds from submission, including all attempts and waits; exceeding it fails the "
            "job with `JobTimedOut`",
            flag=OptionFlag(
                Form.TIME, "TIME", "Time limit from submission, across all attempts: 2h.", heading=RETRIES_HEADING
            ),
        ),
        "grace": Option(
            kind="`float` or `None`",
            default="the worker's, 5",
            takes="a non-negative number of seconds, or None for the worker's default",
            means="grace period in seconds after cancellation or a timeout; 0 kills the job immediately",
            flag=OptionFlag(
                Form.TIME,
                "TIME",
                "Grace period after cancellation or a timeout: 10s (0s to kill immediately).",
                heading=RETRIES_HEADING,
            ),
        ),
        "env": Option(
            kind="mapping",
            default="empty",
            takes='a mapping of strings, such as {"MODE": "fast"}',
            means="environment variables; stored with the job",
        ),
        "allow_read": Option(
            kind="paths",
            default="none",
            takes="a list of paths",
            means="files and directories that the job can read, each as `PATH` or `PATH:MOUNT`; relative paths are "
            "resolved from the current directory and also appear at the same relative path in the job's working "
            "directory",
        ),
        "allow_write": Option(
            kind="paths",
            default="none",
            takes="a list of paths",
            means="like `allow_read`, with write access",
        ),
        "allow_net": Option(
            kind="`bool` or hosts",
            default="`False`",
            takes='True, False, or a list of hosts with ports, such as ["api.example.org:443"] or ["pip"]',
            means="full network access, or access to [specific hosts](../how-to/grants.md), such as "
            '`["api.example.org:443"]`, or `["pip"]` for the package index',
        ),
        "input": Option(
            kind="paths and handles, or a mapping to them or to `bytes`",
            default="none",
            takes='a list of files, or a mapping of job paths to files or content, such as {"data/notes.txt": path}',
            means="local files and directories to upload with each submission; they appear read-only in the job's "
            "working directory, at their relative path or, if outside the current directory, under their file name. "
            'Use `{"data/notes.txt": path}` to choose the path, or `{"photo.jpg": data}` to send `bytes`. '
            "A handle or batch waits for those jobs and passes their artifacts; in a mapping, its key is a directory",
        ),
        "labels": Option(
            kind="mapping",
            default="empty",
            takes='a mapping of strings, such as {"zone": "a"}, or {"gpu": "*"} for any value',
            means="labels that a worker must have to run the job; `*` matches any value",
            flag=OptionFlag(
                Form.LABELS,
                "NAME[=VALUE]",
                "Require a worker with this label. Repeatable.",
                name="label",
                heading=PLACEMENT_HEADING,
            ),
        ),
        "prefers": Option(
            kind="mapping",
            default="empty",
            takes='a mapping of strings, such as {"zone": "a"}, or {"gpu": "*"} for any value',
            means="labels of preferred workers; other workers can claim the job two seconds after it is due",
            flag=OptionFlag(
                Form.LABELS,
                "NAME[=VALUE]",
                "Prefer workers with this label for the first two seconds. Repeatable.",
                name="prefer",
                heading=PLACEMENT_HEADING,
            ),
        ),
        "resources": Option(
            kind="mapping",
            default="empty",
            takes='a mapping of integers, such as {"gpu": 1}',
            means='worker resources to reserve while the job runs, such as `{"gpu": 1}`',
            flag=OptionFlag(
                Form.AMOUNTS,
                "NAME=N",
                "Worker resource to reserve: gpu=1. Repeatable.",
                name="resource",
                heading=PLACEMENT_HEADING,
            ),
        ),
        "sticky": Option(
            kind="key",
            default="none",
            takes="a key, such as a customer id, or None",
            means="affinity key; jobs with the same key run on the same worker",
            flag=OptionFlag(
                Form.TEXT, "KEY", "Run on the worker that ran the last job with this key.", heading=PLACEMENT_HEADING
            ),
        ),
        "limits": Option(
            kind="list",
            default="empty",
            takes='a list of limit names or blixard.Limit("api", key="tenant-7")',
            means="[concurrency or rate limits](../how-to/limits.md) to apply, as names or `blixard.Limit(name, "
            "key=...)`; create them with `client.limits.set(name, blixard.LimitRule(...))`, and set "
            "`when_over=blixard.WhenOver.DROP_NEWEST` to drop excess jobs instead of queuing them",
            flag=OptionFlag(
                Form.LIMITS,
                "NAME[:KEY]",
                "Concurrency or rate limit to apply, with an optional key. Repeatable.",
                name="limit",
                heading=PLACEMENT_HEADING,
            ),
        ),
        "share": Option(
            kind="key",
            default="none",
            takes='a key, such as "tenant-7", or blixard.Share("tenant-7", weight=2)',
            means="fair-share key, such as a tenant; use `blixard.Share(key, weight=...)` to set a weight",
            flag=OptionFlag(
                Form.SHARE,
                "KEY[:WEIGHT]",
                "Fair-share key, such as a tenant, with an optional weight.",
                heading=PLACEMENT_HEADING,
            ),
        ),
        "cpus": Option(
            kind="`float`",
            default="the worker's",
            takes="a positive number, such as 2 or 0.5",
            means="number of CPUs required",
            flag=OptionFlag(Form.NUMBER, "N", "Number of CPUs required.", heading=PLACEMENT_HEADING),
        ),
        "memory_mb": Option(
            kind="`int`",
            default="the worker's",
            takes="a whole number of MiB",
            means="memory limit in MiB; exceeding it fails the job with `MemoryLimit`",
            flag=OptionFlag(
                Form.SIZE,
                "SIZE",
                "Memory reservation and limit: 512M, 2GiB (default unit: MiB).",
                name="memory",
                heading=PLACEMENT_HEADING,
            ),
        ),
        "nice": _integer_option(
            "nice",
            "niceness; higher values lower the CPU priority",
            "Lower the job's CPU priority:",
            heading=PLACEMENT_HEADING,
        ),
        "warm": Option(
            kind='`bool`, `"fork"` or `"keep"`',
            default="`False`",
            takes='True, False, "fork" or "keep"',
            means="reuse a [warm sandbox](../concepts/isolation.md#warm-functions), with modules preloaded, for jobs "
            'of the same function; `"fork"` gives each job its own memory, and `"keep"` also reuses it after shared '
            "inputs, output files and daemon threads",
            flag=OptionFlag(
                Form.SWITCH,
                "[=fork|keep]",
                "Reuse a sandbox with preloaded modules for jobs of the same function; fork gives each job its own "
                "memory, and keep also reuses it after shared inputs and output files.",
                heading=PLACEMENT_HEADING,
            ),
        ),
        "image": Option(
            kind="`Image` or `str`",
            default="none",
            takes='an image such as blixard.Image(packages=["pandas"]), or an image name',
            means=(
                "the job's [packages, Python version and base system](../how-to/packages.md), as a `blixard.Image` "
                "or an image name; in a VM, also the name of a guest image"
            ),
            flag=OptionFlag(Form.TEXT, "NAME", "Use an image from `blixard image build`.", heading=IMAGE_HEADING),
        ),
        "vm_mode": Option(
            kind="`str`",
            default="none",
            takes=f"one of {', '.join(VmMode)}",
            means="`service` runs the job in a [VM](../how-to/microvms.md) that is reused within the namespace, with "
            "`standard` isolation",
            flag=OptionFlag(
                Form.CHOICE,
                "MODE",
                "Use `service` to run in a VM that is reused for consecutive jobs.",
                name="vm",
                heading=PLACEMENT_HEADING,
                choices=VmMode,
            ),
        ),
        "secrets": Option(
            kind="names",
            default="none",
            takes='a list of names, such as ["API_KEY"]; `blixard secret list` shows them',
            means="[secrets](../how-to/grants.md#secrets) to expose as environment variables",
            flag=OptionFlag(
                Form.WORDS,
                "NAME",
                "Expose a secret as an environment variable. Repeatable.",
                name="secret",
                heading=PERMISSIONS_HEADING,
            ),
        ),
        "tags": Option(
            kind="strings",
            default="none",
            takes='a list of strings, such as ["nightly"]',
            means="tags for filtering jobs",
            flag=OptionFlag(Form.WORDS, "TAG", "Tag the job, for filtering. Repeatable.", name="tag"),
        ),
        "encoding": Option(
            kind="`str`",
            default='`"typed"`',
            takes=f"one of {', '.join(Encoding)}",
            means="how arguments and results are serialized ([encodings](#encodings)); defaults to the encoding of "
            "the `App`",
        ),
        "include": Option(
            kind="paths",
            default="none",
            takes="a list of paths",
            means="data files to bundle with the code; relative paths are resolved from the code's root",
        ),
        "job_globals": Option(
            kind="names",
            default="none",
            takes="a list of the names of global variables",
            means="globals whose [value in the job](#globals) may differ from the submitter's",
        ),
        "priority": _integer_option("priority", "higher values run first", "Higher values run first:"),
        "run_at": Option(
            kind="`datetime`",
            default="now",
            takes="a datetime with a time zone, such as datetime(2026, 12, 24, 18, tzinfo=ZoneInfo('Europe/Paris'))",
            means="earliest start time; must be timezone-aware",
        ),
        "delay": Option(
            kind="`float` or `timedelta`",
            default="0",
            takes="a number of seconds or a timedelta",
            means="seconds to wait after submission before starting",
        ),
        "schedule": Option(
            kind="`str`, `int` or `timedelta`",
            default="none",
            takes='a cron expression such as "0 3 * * *", or an interval: whole seconds or a timedelta',
            means="cron expression or interval; takes effect after [`app.sync_schedules`](../how-to/schedules.md)",
        ),
        "timezone": Option(
            kind="`str`",
            default='`"UTC"`',
            takes="an IANA time zone name, such as Europe/Berlin",
            means="time zone of the cron expression",
        ),
        "missed": Option(
            kind="`str`",
            default='`"once"`',
            takes="skip, once or all",
            means="which of the schedule's missed ticks run",
        ),
        "max_missed": Option(
            kind="`int`",
            default="100",
            takes="a whole number from 1 to 1,000",
            means='how many missed ticks run with `missed="all"`',
        ),
        "overlap": Option(
            kind="`str`",
            default='`"allow"`',
            takes="allow or skip",
            means="whether a tick runs while the schedule's previous job is unfinished",
        ),
        "jitter": Option(
            kind="`float`",
            default="0",
            takes="a number of seconds",
            means="longest random delay of a tick's job",
        ),
        "unique_key": Option(
            kind="key",
            default="none",
            takes="a key of 1 to 255 printable characters",
            means="deduplication key, held by at most one job per namespace "
            "([unique jobs](../how-to/limits.md#deduplicate-jobs))",
        ),
        "unique_scope": Option(
            kind="`str`, seconds or `timedelta`",
            default='`"active"`',
            takes="pending, active, a number of seconds, or a timedelta",
            means="how long the key is held: `pending`, `active` or a duration",
        ),
        "unique_policy": Option(
            kind="`str`",
            default='`"return"`',
            takes=f"one of {', '.join(UniquePolicy)}",
            means="action if another job holds the key: `return`, `replace` or `reject`",
        ),
        "sequence": Option(
            kind="key",
            default="none",
            takes='a key of 1 to 255 printable characters, such as "account:7", or None',
            means="jobs with the same key run one at a time, in the order of submission "
            "([sequences](../how-to/limits.md#run-jobs-in-order))",
        ),
        "after": Option(
            kind="jobs, batches or ids",
            default="none",
            takes='a list of handles or ids of jobs or batches, such as [first, second.when("failed")]',
            means='jobs that must complete first; use `handle.when("failed")` or `when("ended")` for other outcomes '
            "([dependencies](../how-to/workflows.md#dependencies))",
        ),
        "workflow": Option(
            kind="`bool`",
            default="`False`",
            takes="True or False",
            means=(
                "allow the job to submit child jobs with the SDK; it holds no slot while waiting and finishes after "
                "its children"
            ),
            flag=OptionFlag(
                Form.BOOLEAN, "", "Allow the job to submit child jobs. It finishes after all of its children."
            ),
        ),
        "wait_for_quota": Option(
            kind="`bool`",
            default="`False`",
            takes="True or False",
            means="suspend this workflow, instead of raising `QuotaExceeded`, while the "
            "[quota](access.md#quotas) `waiting` or `submissions` rejects its next child",
            flag=OptionFlag(Form.BOOLEAN, "", "Suspend the workflow while a quota rejects its next child."),
        ),
        "cleanup": Option(
            kind="`bool`",
            default="`False`",
            takes="True or False",
            means="run this child of a [workflow](../how-to/workflows.md) even if the workflow is cancelled or fails; "
            "it cannot submit jobs",
        ),
        "max_output_bytes": _integer_option("max_output_bytes", "bytes of output kept per attempt", default="10 MiB"),
    }
)
SANDBOX_OPTIONS = frozenset(
    (
        *("queue", "isolation", "env", "allow_read", "allow_write", "allow_net", "input", "labels"),
        *("limits", "share", "cpus", "memory_mb", "image", "secrets", "tags"),
    )
)
"""Options that also apply to persistent sandboxes.

``CreateSandboxRequest`` has a field of the same name for each value that goes into the spec unchanged.
"""
_REQUIREMENT_OPTIONS = tuple(name for name in OPTIONS if name in JobRequirements.__struct_fields__ and name != "image")
# "name" defaults to the name of the job's code, and "image" maps to one of two fields.
_SPEC_OPTIONS = tuple(name for name in OPTIONS if name in JobSpec.__struct_fields__ and name not in {"name", "image"})


def fill_spec(spec: JobSpec, options: Mapping[str, object]) -> JobSpec:
    """Return a copy of the spec with the options applied. Options that are not spec fields are ignored."""
    if "image" in options:
        spec = replace_image(spec, cast("Image | str | None", options["image"]))
    requirements = {name: options[name] for name in _REQUIREMENT_OPTIONS if name in options}
    spec_fields = {name: options[name] for name in _SPEC_OPTIONS if name in options}
    return msgspec.structs.replace(
        spec, requirements=msgspec.structs.replace(spec.requirements, **requirements), **spec_fields
    )


def apply_default_isolation(spec: JobSpec, default: str, explicit: Collection[str]) -> JobSpec:
    """Apply ``sandbox.default_isolation``, unless an option in ``explicit`` sets a level or relies on a sandbox."""
    if default != Isolation.MINIMAL or any(name in explicit for name in ("isolation", "vm_mode", "image")):
        return spec
    if spec.grants.hosts or spec.grants.places or ("allow_net" in explicit and not spec.grants.network):
        return spec
    if spec.workflow:  # It builds the specs of its children on a worker, without the submitter's settings.
        spec = msgspec.structs.replace(spec, environment=spec.environment | {DEFAULT_ISOLATION_VARIABLE: default})
    return fill_spec(spec, {"isolation": Isolation.MINIMAL})


def read_spec(spec: JobSpec) -> dict[str, object]:
    """Return the options stored in a spec. This is the inverse of ``fill_spec``."""
    requirements = {name: getattr(spec.requirements, name) for name in _REQUIREMENT_OPTIONS}
    return (
        requirements
        | {name: getattr(spec, name) for name in _SPEC_OPTIONS}
        | {"image": spec.image or spec.requirements.image}
    )
