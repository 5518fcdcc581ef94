"""The job options shared by `run`, `submit`, `map` and `schedule add`.

They consist of the options in ``domain/rules/options.py`` and those that exist only on the command line.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Annotated, Any, cast

import msgspec

from blixard.cli.parsing.flags import FLAGS, declare_flags
from blixard.cli.parsing.grammar import option, replace_parameter
from blixard.domain.requirements import Isolation
from blixard.domain.rules.options import IMAGE_HEADING, PERMISSIONS_HEADING, PLACEMENT_HEADING, RETRIES_HEADING
from blixard.domain.unique import UniquePolicy

IMAGE_FLAGS = (
    "packages",
    "requirements",
    "python",
    "base",
    "commands",
    "index",
    "build_host",
    "build_secret",
    "extra",
    "group",
    "no_dev",
    "index_strategy",
)
"""The options that describe an image."""


class CliJobOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Unparsed job options, which ``submission`` turns into a spec.

    ``flags`` holds the supplied options from ``domain/rules/options.py``. ``unavailable`` names the options that
    the command lacks. ``declared`` holds the parsed values of the function's own options that still apply.
    """

    flags: dict[str, object] = {}
    unavailable: tuple[str, ...] = ()
    declared: dict[str, Any] = {}  # The values are those of JobOptions.
    retries: int | None = None
    retry_delay: str | None = None
    retry_factor: float | None = None
    retry_max_delay: str | None = None
    retry_jitter: float | None = None
    retry_on: list[str] = []
    no_retry_on: list[str] = []
    name: str | None = None
    at: str | None = None
    delay: str | None = None
    unique_key: str | None = None
    unique_scope: str | None = None
    unique_policy: UniquePolicy | None = None
    sequence: str | None = None
    after: list[str] = []
    after_failed: list[str] = []
    after_ended: list[str] = []
    allow_read: list[str] = []
    allow_write: list[str] = []
    here: bool = False
    allow_net: bool = False
    allow_host: list[str] = []
    key: list[str] = []
    env: list[str] = []
    clean_env: bool = False
    input: list[str] = []
    include: list[str] = []
    typed: bool = False
    header: list[str] = []
    packages: list[str] = []
    requirements: list[str] = []
    extra: list[str] = []
    group: list[str] = []
    no_dev: bool = False
    index_strategy: str | None = None
    python: str | None = None
    base: str | None = None
    commands: list[str] = []
    index: str | None = None
    build_host: list[str] = []
    build_secret: list[str] = []

    @property
    def has_image_flags(self) -> bool:
        return any(getattr(self, name) not in (None, [], False) for name in IMAGE_FLAGS)

    def is_supplied(self, name: str) -> bool:
        """Return whether the command line has this flag."""
        value = self.flags.get(name, getattr(self, name) if name in self.__struct_fields__ else None)
        return value is not None and value is not False and value != []

    @property
    def isolation(self) -> Isolation:
        return cast("Isolation", self.flags.get("isolation", Isolation.STANDARD))

    @property
    def priority(self) -> int:
        return cast("int", self.flags.get("priority", self.declared.get("priority", 0)))

    @property
    def runs_in_vm(self) -> bool:
        """Whether the job will run in a virtual machine."""
        return self.isolation is Isolation.MAXIMUM or "vm_mode" in self.flags


RetryOn = Annotated[
    list[str] | None,
    option(metavar="NAME", help="Retry only on this error: ConnectionError, TimedOut, ExitCode:75. Repeatable."),
]
NoRetryOn = Annotated[list[str] | None, option(metavar="NAME", help="Never retry on this error. Repeatable.")]
RetryDelay = Annotated[str | None, option(metavar="TIME", help="Delay before the first retry.  [default: 1s]")]
RetryFactor = Annotated[
    float | None,
    option(metavar="N", help="Exponential backoff factor (1 for a constant delay).  [default: 2]"),
]
RetryMaxDelay = Annotated[str | None, option(metavar="TIME", help="Maximum delay between retries.  [default: 5m]")]
RetryJitter = Annotated[
    float | None, option(metavar="SHARE", help="Random jitter, as a fraction of the delay.  [default: 0.1]")
]


def _declare(
    retries: Annotated[int | None, option(metavar="N", help="Retry a failed job up to N times.")] = None,
    name: Annotated[
        str | None, option(metavar="NAME", help="Job name. Default: derived from what the job runs.")
    ] = None,
    typed: Annotated[
        bool, option("--typed", help="Convert arguments using the function's type annotations, like encoding='typed'.")
    ] = False,
    header: Annotated[
        list[str] | None, option(metavar="NAME=VALUE", help="Set a job header, such as traceparent. Repeatable.")
    ] = None,
) -> None:
    """Declare the most common options. Only the signature is used."""


def _declare_access(
    allow_read: Annotated[
        list[str] | None,
        option(
            metavar="PATH", help="Allow read access to PATH. Use PATH:MOUNT to mount it at another path. Repeatable."
        ),
    ] = None,
    allow_write: Annotated[
        list[str] | None, option(metavar="PATH", help="Allow read and write access to PATH. Repeatable.")
    ] = None,
    here: Annotated[
        bool, option("--here", help="Allow read access to the current directory. Same as `--allow-read .`.")
    ] = False,
    allow_net: Annotated[bool, option("--allow-net", help="Allow network access.")] = False,
    allow_host: Annotated[
        list[str] | None,
        option(
            metavar="HOST:PORT",
            help="Allow network access to this host and port only. Use `pip` for pip's configured index. Repeatable.",
        ),
    ] = None,
    key: Annotated[
        list[str] | None,
        option(
            "--credential",
            "--key",
            metavar="NAME",
            help=(
                "Allow calls to http://NAME.key/ with a proxied credential. The job cannot read its value. Repeatable."
            ),
        ),
    ] = None,
    clean_env: Annotated[
        bool,
        option("--clean-env", help="Do not set BLIXARD_* variables for a Wasm module; pass only those from --env."),
    ] = False,
    env: Annotated[
        list[str] | None,
        option(
            metavar="NAME[=VALUE]", help="Set an environment variable, or inherit it if VALUE is omitted. Repeatable."
        ),
    ] = None,
    input: Annotated[  # noqa: A002 -- matches the option name
        list[str] | None,
        option(metavar="PATH", help="Upload a file or directory to the working directory. Repeatable."),
    ] = None,
    include: Annotated[
        list[str] | None,
        option(metavar="PATH", help="Bundle a data file with the code. Repeatable."),
    ] = None,
) -> None:
    """Declare the access options. Only the signature is used."""


def _declare_image(
    packages: Annotated[
        list[str] | None, option("--with", metavar="PACKAGE", help="Install a package: 'pandas>=2'. Repeatable.")
    ] = None,
    requirements: Annotated[
        list[str] | None,
        option(
            metavar="FILE",
            help="Install the packages of a pyproject.toml, uv.lock, pylock.toml or requirements.txt. Repeatable.",
        ),
    ] = None,
    extra: Annotated[
        list[str] | None, option(metavar="NAME", help="Also install this extra of the project. Repeatable.")
    ] = None,
    group: Annotated[
        list[str] | None, option(metavar="NAME", help="Also install this dependency group. Repeatable.")
    ] = None,
    no_dev: Annotated[bool, option("--no-dev", help="Do not install the dependency group dev.")] = False,
    python: Annotated[str | None, option(metavar="VERSION", help="Python version or range: 3.13, '>=3.12'.")] = None,
    base: Annotated[str | None, option(metavar="REFERENCE", help="Base container image: node:22.")] = None,
    commands: Annotated[
        list[str] | None,
        option("--run", metavar="COMMAND", help="Shell command to run during the image build. Repeatable."),
    ] = None,
    index: Annotated[str | None, option(metavar="URL", help="Package index. Default: the worker's index.")] = None,
    index_strategy: Annotated[
        str | None,
        option(metavar="NAME", help="With several indexes: first-index, unsafe-first-match or unsafe-best-match."),
    ] = None,
    build_host: Annotated[
        list[str] | None, option(metavar="HOST:PORT", help="Allow the build to reach this host. Repeatable.")
    ] = None,
    build_secret: Annotated[
        list[str] | None,
        option(
            metavar="NAME",
            help="Secret for index or registry authentication: INDEX_PASSWORD, REGISTRY_PASSWORD. Repeatable.",
        ),
    ] = None,
) -> None:
    """Declare the options that describe an image. Only the signature is used."""


def _declare_retries(
    retry_delay: RetryDelay = None,
    retry_factor: RetryFactor = None,
    retry_max_delay: RetryMaxDelay = None,
    retry_jitter: RetryJitter = None,
    retry_on: RetryOn = None,
    no_retry_on: NoRetryOn = None,
) -> None:
    """Declare the retry options. Only the signature is used."""


def _declare_scheduling(
    at: Annotated[
        str | None,
        option(metavar="TIME", help="Earliest start time: 2026-12-24T18:00, with Z or an offset."),
    ] = None,
    delay: Annotated[str | None, option(metavar="TIME", help="Delay the start by this duration: 90s, 2h.")] = None,
    unique_key: Annotated[
        str | None,
        option(metavar="KEY", help="Deduplication key, held by at most one job at a time; see --unique-policy."),
    ] = None,
    unique_scope: Annotated[
        str | None,
        option(
            metavar="SCOPE", help="How long the job holds the key: pending, active (default) or a duration such as 1h."
        ),
    ] = None,
    unique_policy: Annotated[
        UniquePolicy | None,
        option(
            metavar="POLICY",
            help="Action if another job holds the key: return its id (default), replace it, or reject the new job.",
        ),
    ] = None,
    sequence: Annotated[
        str | None,
        option(metavar="KEY", help="Run the jobs with this key one at a time, in the order of submission."),
    ] = None,
    after: Annotated[
        list[str] | None,
        option(
            metavar="ID",
            help="Run after job ID completes; cancel if it fails or is cancelled. Repeatable.",
        ),
    ] = None,
    after_failed: Annotated[
        list[str] | None,
        option(metavar="ID", help="Run after job ID fails with no retries left. Repeatable."),
    ] = None,
    after_ended: Annotated[
        list[str] | None,
        option(metavar="ID", help="Run after job ID finishes, whatever the outcome. Repeatable."),
    ] = None,
) -> None:
    """Declare the options that control when a job starts. Only the signature is used."""


SECTIONS: dict[str | None, Callable[..., None] | None] = {
    None: _declare,
    PERMISSIONS_HEADING: _declare_access,
    IMAGE_HEADING: _declare_image,
    "Scheduling and dependencies": _declare_scheduling,
    RETRIES_HEADING: _declare_retries,
    PLACEMENT_HEADING: None,
}
"""Help sections in display order. The key None is the section for all other options."""


@functools.cache
def _get_declarations() -> Mapping[str, inspect.Parameter]:
    return dict(_read_declarations())


def _read_declarations() -> Iterator[tuple[str, inspect.Parameter]]:
    for heading, carrier in SECTIONS.items():
        if carrier is not None:
            for name, parameter in inspect.signature(carrier, eval_str=True).parameters.items():
                parameter.annotation.__metadata__[0].heading = heading
                yield name, parameter
        yield from declare_flags(heading)


def find_flag(name: str) -> tuple[str, str | None] | None:
    """Return an option's flag and the placeholder for its value, or None if it has no flag."""
    if (parameter := _get_declarations().get(name)) is None:
        return None
    declaration = parameter.annotation.__metadata__[0]
    return next(iter(declaration.flags), f"--{parameter.name.replace('_', '-')}"), declaration.metavar


def with_job_options(
    *without: str, only: Collection[str] = ()
) -> Callable[[Callable[..., object]], Callable[..., Any]]:
    """Return a decorator that expands a command's ``options`` parameter into one parameter per job option.

    Options in ``without`` are omitted. If ``only`` is not empty, so is every option that it does not list.
    """

    def decorate(command: Callable[..., object]) -> Callable[..., Any]:  # Command signatures vary.
        shared = {
            name: parameter
            for name, parameter in _get_declarations().items()
            if name not in without and (not only or name in only)
        }

        def build_options(values: dict[str, Any]) -> CliJobOptions:
            explicit = {name: value for name, value in values.items() if value not in (None, [], shared[name].default)}
            flags = {name: explicit.pop(name) for name in FLAGS if name in explicit}
            return CliJobOptions(flags=flags, unavailable=without, **explicit)

        return replace_parameter(command, "options", shared, build_options)

    return decorate
