"""Every flag and declared option, through every command that submits: it is sent, or refused."""

import shlex

import msgspec
import pytest

from blixard.cli.parsing.options import _get_declarations
from blixard.domain.rules.options import OPTIONS
from blixard.errors import InvalidRequest
from tests.unit.cli.fake_client import FakeClient, NoLink

pytestmark = pytest.mark.integration

# The flag's value, and the flags that it requires.
FLAGS = {
    "retries": ("2", ""),
    "name": ("other", ""),
    "typed": ("", ""),
    "header": ("request_id=r1", ""),
    "queue": ("slow", ""),
    "isolation": ("minimal", ""),
    "timeout": ("30s", ""),
    "tag": ("night", ""),
    "priority": ("5", ""),
    "allow-read": ("/usr", ""),
    "allow-write": ("/usr", ""),
    "here": ("", ""),
    "allow-net": ("", ""),
    "allow-host": ("example.org:443", ""),
    "key": ("shop", ""),
    "clean-env": ("", ""),
    "env": ("A=1", ""),
    "input": ("list.txt", ""),
    "include": ("list.txt", ""),
    "secret": ("API_KEY", ""),
    "at": ("2100-01-01T00:00Z", ""),
    "delay": ("30s", ""),
    "sequence": ("account:7", ""),
    "unique-key": ("key", ""),
    "unique-scope": ("pending", "--unique-key key"),
    "unique-policy": ("reject", "--unique-key key"),
    **dict.fromkeys(("after", "after-failed", "after-ended"), (f"map_{'0' * 24}_1", "")),
    **dict.fromkeys(("retry-delay", "retry-max-delay"), ("30s", "--retries 1")),
    "retry-factor": ("3", "--retries 1"),
    "retry-jitter": ("0.5", "--retries 1"),
    **dict.fromkeys(("retry-on", "no-retry-on"), ("ValueError", "--retries 1")),
    **dict.fromkeys(("heartbeat", "expires", "total-timeout", "grace"), ("30s", "")),
    **dict.fromkeys(("label", "prefer"), ("zone=a", "")),
    "resource": ("gpu=1", ""),
    **dict.fromkeys(("sticky", "limit", "share"), ("key", "")),
    "cpus": ("2", ""),
    "memory": ("512M", ""),
    "nice": ("5", ""),
    "warm": ("", ""),
    "workflow": ("", ""),
    "at-most-once": ("", ""),
    "wait-for-quota": ("", "--workflow"),
    "image": ("science", ""),
    "with": ("rich", ""),
    "requirements": ("list.txt", ""),
    **dict.fromkeys(("extra", "group"), ("more", "--requirements pyproject.toml")),
    "no-dev": ("", "--requirements pyproject.toml"),
    "index-strategy": ("unsafe-best-match", ""),
    "python": ("3.13", ""),
    "base": ("node:22", ""),
    "run": ("true", "--base node:22"),
    "index": ("https://index.example/simple", ""),
    "build-host": ("example.org:443", ""),
    "build-secret": ("REGISTRY_PASSWORD", "--base node:22"),
    "vm": ("service", ""),
}
UNIQUE = {"unique-key", "unique-scope", "unique-policy"}
AFTER = {"after", "after-failed", "after-ended"}
IMAGE = {"with", "requirements", "python", "base", "run", "index", "build-host", "build-secret"}
IMAGE |= {"extra", "group", "no-dev", "index-strategy"}
NETWORK = {"allow-net", "allow-host", "key"}
FUNCTION = "facts.py:measure"
# The command line, and the flags that it refuses. It must apply all others.
COMMANDS = {
    f"run --no-stdin {{}} {FUNCTION}": {"clean-env"},
    f"map {{}} {FUNCTION} list.txt": {"clean-env", *UNIQUE},
    f"transaction {{}} {FUNCTION}": {"clean-env"},
    f"schedule add pulse --every 1m {{}} {FUNCTION}": {"clean-env", "at", "delay", *UNIQUE, *AFTER},
    f"trigger add push --from github {{}} {FUNCTION}": {"clean-env", "at", *UNIQUE, *AFTER},
    f"submit {{}} {FUNCTION}": {"clean-env"},
    f"submit --isolation minimal {{}} {FUNCTION}": {"clean-env", "allow-host", "key", "vm", "image", *IMAGE},
    f"submit --isolation maximum {{}} {FUNCTION}": {"clean-env", "warm", "vm"},
    "submit {} hello.py": {"clean-env", "typed", "warm"},
    "submit {} -- true": {"workflow", "wait-for-quota", "clean-env", "typed", "warm", "include"},
    "submit {} tool.wasm": {"workflow", "wait-for-quota", "typed", "warm", "include", *NETWORK, *IMAGE},
}
CAPTURED = "captured by the test"


@pytest.fixture
def submit(shell, here, monkeypatch):
    """Return a function that runs a command line and returns the job that it sends, or None if it is refused."""
    sent = []

    def capture(spec, job):
        sent.append((spec, msgspec.structs.replace(job, id=None)))
        raise InvalidRequest(CAPTURED)

    async def submit_many(_, request):
        capture(request.spec, request.jobs[0])

    async def send(_, request):
        stored = getattr(request.body, "schedule", None) or request.body.trigger
        capture(stored.spec, stored.job)

    monkeypatch.setattr(FakeClient, "submit_many", submit_many)
    monkeypatch.setattr(NoLink, "send", send)
    monkeypatch.setattr("blixard.cli.commands.run.ensure_image", lambda *_: True)
    (here / "list.txt").write_text("a\n")
    (here / "pyproject.toml").write_text('[project]\nname = "shop"\nversion = "1"\n')

    def run(line):
        if line.startswith("transaction "):
            (here / "jobs.txt").write_text(line.removeprefix("transaction "))
            line = "transaction jobs.txt"
        said = shell.run("--quiet", *shlex.split(line))
        assert said.code == 2, said.err
        return sent.pop() if CAPTURED in said.err else None

    return run


def test_every_flag_has_a_value_here():
    names = {parameter.name.replace("_", "-") for parameter in _get_declarations().values()}
    assert FLAGS.keys() == names - {"packages", "commands"} | {"with", "run"}


@pytest.mark.parametrize("command", COMMANDS)
def test_no_flag_is_silently_dropped(submit, command):
    without = {others: submit(command.format(others)) for others in {others for _, others in FLAGS.values()}}
    outcomes, expected = {}, {}
    for flag, (value, others) in FLAGS.items():
        if f"--{flag} " not in command:
            job = submit(command.format(f"{others} --{flag} {value}"))
            outcomes[flag] = "refused" if job is None else "dropped" if job == without[others] else "applied"
            expected[flag] = "refused" if flag in COMMANDS[command] else "applied"
    assert outcomes == expected


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        (f"submit --warm --input hello.py {FUNCTION}", "warm is ignored: a job with input files"),
        (f"submit --warm --allow-write . {FUNCTION}", "warm is ignored: a job that may write"),
        (f"map --warm --files {FUNCTION} list.txt", "warm is ignored: a job with input files"),
    ],
)
@pytest.mark.usefixtures("submit")
def test_warm_only_warns_because_it_affects_only_speed(shell, here, line, warning):
    (here / "list.txt").write_text("hello.py\n")
    said = shell.run(*line.split())
    assert said.err.count(warning) == 1
    assert CAPTURED in said.err


# The declared arguments, and the flags that mean the same.
DECLARED = {
    "name": ("name='other'", "--name other"),
    "queue": ("queue='slow'", "--queue slow"),
    "isolation": ("isolation='maximum'", "--isolation maximum"),
    "retries": ("retries=2", "--retries 2"),
    "retry": ("retry=blixard.RetryPolicy(retries=2, delay=9)", "--retries 2 --retry-delay 9"),
    "retry_on": ("retries=1, retry_on=ValueError", "--retries 1 --retry-on ValueError"),
    "no_retry_on": ("retries=1, no_retry_on=[ValueError]", "--retries 1 --no-retry-on ValueError"),
    "at_most_once": ("at_most_once=True", "--at-most-once"),
    "timeout": ("timeout=30", "--timeout 30"),
    "heartbeat_timeout": ("heartbeat_timeout=30", "--heartbeat 30"),
    "expires": ("expires=30", "--expires 30"),
    "total_timeout": ("total_timeout=30", "--total-timeout 30"),
    "grace": ("grace=0", "--grace 0"),
    "env": ("env={'A': '1'}", "--env A=1"),
    "labels": ("labels={'zone': 'a'}", "--label zone=a"),
    "prefers": ("prefers={'zone': 'a'}", "--prefer zone=a"),
    "resources": ("resources={'gpu': 1}", "--resource gpu=1"),
    "sticky": ("sticky='key'", "--sticky key"),
    "limits": ("limits=['api', blixard.Limit('db', key='a')]", "--limit api --limit db:a"),
    "share": ("share=blixard.Share('a', weight=2)", "--share a:2"),
    "cpus": ("cpus=2", "--cpus 2"),
    "memory_mb": ("memory_mb=512", "--memory 512"),
    "nice": ("nice=5", "--nice 5"),
    "warm": ("warm='fork'", "--warm=fork"),
    "vm_mode": ("vm_mode='service'", "--vm service"),
    "tags": ("tags=['a', 'b']", "--tag a --tag b"),
    "encoding": ("encoding='typed'", "--typed"),
    "priority": ("priority=5", "--priority 5"),
    "run_at": ("run_at=dt.datetime(2100, 1, 1, tzinfo=dt.UTC)", "--at 2100-01-01T00:00Z"),
    "delay": ("delay=dt.timedelta(hours=1)", "--delay 1h"),
    "unique_key": ("unique_key='key'", "--unique-key key"),
    "unique_scope": ("unique_key='key', unique_scope=60", "--unique-key key --unique-scope 1m"),
    "unique_policy": ("unique_key='key', unique_policy='reject'", "--unique-key key --unique-policy reject"),
    "sequence": ("sequence='account:7'", "--sequence account:7"),
    "after": (f"after='map_{'0' * 24}_1'", f"--after map_{'0' * 24}_1"),
    "workflow": ("workflow=True", "--workflow"),
    "wait_for_quota": ("workflow=True, wait_for_quota=True", "--workflow --wait-for-quota"),
}
# The others have their own tests in test_declared_options.py.
GUARDED = {"allow_read", "allow_write", "allow_net", "input", "include", "image", "secrets", "cleanup"}
SATISFIED = {"schedule", "timezone", "missed", "max_missed", "overlap", "jitter", "job_globals"}


def test_every_declared_option_is_tried():
    assert OPTIONS.keys() - SATISFIED == {*DECLARED, *GUARDED, "max_output_bytes"}


@pytest.mark.parametrize("command", list(COMMANDS)[:6])
def test_a_declared_option_has_the_effect_of_its_flag(submit, here, command):
    def send(command, arguments, flags):
        source = f"import blixard, datetime as dt\napp = blixard.App('x')\n@app.job({arguments})\n"
        (here / "facts.py").write_text(f"{source}def measure(path=None): ...\n")
        sent = submit(command.format(flags))
        if sent is None:
            return None
        spec, job = sent
        payload = msgspec.structs.replace(spec.payload, bundle=None)
        spec = msgspec.structs.replace(spec, payload=payload, max_output_bytes=0)
        return spec, msgspec.structs.replace(job, arguments=msgspec.Raw(b"[]"))

    for name, (arguments, flags) in DECLARED.items():
        is_refused = name.startswith("unique") and command.startswith("map")
        expected = None if is_refused else send(f"submit {{}} {FUNCTION}", "", flags)
        assert is_refused or expected is not None
        assert send(command, arguments, "") == expected, name
