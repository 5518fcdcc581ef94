"""The functions of a history. Each has options and a short program, and is submitted repeatedly, as in a real app."""

import datetime as dt
from dataclasses import dataclass
from itertools import permutations

from hypothesis import strategies as st

from blixard.domain.job_limits import Limit
from blixard.domain.retry import RetryPolicy
from blixard.testing.clock import FakeClock

HOUR = 3600
DAY = 24 * HOUR
START = dt.datetime.fromtimestamp(FakeClock().now() / 1e6, dt.UTC)
FUNCTIONS = 3
QUEUES = ("default", "other")
LIMITS = ("a", "b")
KEYS = ("tenant", "x")
ORDERS = ("order 1", "order 2")
"""The arguments of a job are the number of its history and one of these."""
TOKENS = ("ci", "web")
BACKOFF = RetryPolicy(retries=1, delay=10, factor=1, jitter=0)

COMMON_OPTIONS = [
    {"retries": 1},
    {"delay": 10 * DAY},
    {"at_most_once": True},
    {"cleanup": True},
    {"queue": "other"},
    {"limits": [Limit("a")]},
    {"unique_key": "k", "unique_policy": "replace"},
]
RARE_OPTIONS = [
    {"retry": BACKOFF},
    {"retry": RetryPolicy(max_lost=0)},
    {"retries": 2, "retry_on": ["TimedOut"]},
    {"retries": 2, "no_retry_on": ["TimedOut"]},
    {"delay": 60},
    {"run_at": START + dt.timedelta(days=3)},
    {"expires": HOUR},
    {"total_timeout": HOUR},
    {"total_timeout": 20 * DAY},
    {"priority": 1},
    {"priority": -1},
    {"limits": [Limit("a", "x")]},
    {"limits": [Limit("b")]},
    {"limits": [Limit("a"), Limit("b")]},
    {"share": "tenant"},
    {"sticky": "home"},
    {"cpus": 2},
    {"memory_mb": 2048},
    {"resources": {"gpu": 1}},
    {"labels": {"zone": "a"}},
    {"prefers": {"rack": "1"}},
    {"tags": ["sale"]},
    {"sequence": "s"},
    {"sequence": "t"},
    {"unique_key": "k"},
    {"unique_key": "k", "unique_policy": "reject"},
    {"unique_key": "k", "unique_scope": "pending"},
    {"unique_key": "k", "unique_scope": 7 * DAY},
]
SCHEDULE_OPTIONS = {
    "schedule": ["0 0 * * *"],
    "timezone": ["UTC", "Asia/Tokyo"],
    "missed": ["once", "skip", "all"],
    "max_missed": [2],
    "overlap": ["allow", "skip"],
    "jitter": [0, 600],
}
DRAWN = {"workflow", "after", *SCHEDULE_OPTIONS}.union(*COMMON_OPTIONS, *RARE_OPTIONS)
IRRELEVANT = {
    "The worker enforces it, and the machine draws the outcome": {"timeout", "heartbeat_timeout", "grace"},
    "It selects workers, as labels do": {"isolation", "vm_mode", "image"},
    "It applies only inside an attempt": {
        *("env", "allow_read", "allow_write", "allow_net", "secrets", "nice", "warm", "max_output_bytes"),
        *("encoding", "include"),
    },
    "Files are only copied, and a handle is a dependency like a result": {"input"},
    "The SDK only repeats a refused call, and the machine draws refusals and timers": {"wait_for_quota"},
    "It is only displayed and filtered by, as tags are": {"name"},
    "Only the submitter reads it": {"job_globals"},
}
"""The other job options, by the reason why they cannot affect the rules."""


@dataclass(frozen=True)
class Function:
    """``program`` lists instructions, each as the name of a method of ``Attempt`` followed by its arguments."""

    name: str
    options: dict
    program: tuple

    def __deepcopy__(self, _memo):
        return self


def merge_options(parts, is_workflow):
    options = {name: value for part in parts for name, value in part.items()}
    if "delay" in options:
        options.pop("run_at", None)
    if "retry" in options:
        options.pop("retries", None)
        options.pop("retry_on", None)
        options.pop("no_retry_on", None)
    if "retry_on" in options:
        options.pop("no_retry_on", None)
    if is_workflow:
        options.pop("cleanup", None)
        options["workflow"] = True
    return options


NAMES = [f"f{number}" for number in range(FUNCTIONS)]
JOB_INSTRUCTIONS = [
    *[("step",), ("fail_once",), ("wait", None)] * 2,
    ("wait", HOUR),
    ("sleep", 10 * DAY),
    *[("submit", name) for name in NAMES],
]
WORKFLOW_INSTRUCTIONS = [
    *JOB_INSTRUCTIONS,
    *[("call", name, link) for name in NAMES for link in (None, None, None, "result", "ended")],
    *[("map", name) for name in NAMES],
    *[("join",), ("continue_as_new",)] * 2,
]
CHAINS = [[("call", first, None), ("call", second, "result")] for first, second in permutations(NAMES, 2)]
ENDINGS = ["error", "permanent error", "timeout", "shutdown"]
"""The ways in which an attempt can end other than by its program."""


def functions(name, *, is_workflow):
    parts = st.lists(st.sampled_from(COMMON_OPTIONS * 6 + RARE_OPTIONS), min_size=1, max_size=4)
    if is_workflow:
        # A workflow's automatic retry of a chain involves many rules, but would seldom be drawn from the parts.
        parts |= parts.map(lambda drawn: [*drawn, {"retries": 1}])
        programs = st.lists(st.sampled_from(WORKFLOW_INSTRUCTIONS), min_size=1, max_size=3) | st.sampled_from(CHAINS)
    else:
        programs = st.lists(st.sampled_from(JOB_INSTRUCTIONS), max_size=2)
    return st.builds(Function, st.just(name), parts.map(lambda p: merge_options(p, is_workflow)), programs.map(tuple))


APPS = st.tuples(
    functions("f0", is_workflow=False),
    functions("f1", is_workflow=True),
    functions("f2", is_workflow=False) | functions("f2", is_workflow=True),
)
SCHEDULES = st.fixed_dictionaries({name: st.sampled_from(values) for name, values in SCHEDULE_OPTIONS.items()})
