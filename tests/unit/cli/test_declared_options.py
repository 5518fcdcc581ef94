"""Which declared options need a flag, and how flags override them. test_every_flag.py tries the others."""

import shlex
from pathlib import Path

import pytest

from blixard import RetryPolicy


@pytest.fixture
def submit(shell):
    def call(arguments, flags="", app="", command="submit"):
        source = f"import blixard, os\napp = blixard.App('x', {app})\n@app.job({arguments})\ndef work(): ...\n"
        Path("jobs.py").write_text(source)
        return shell.run("--quiet", *command.split(), *shlex.split(flags), "jobs.py:work")

    return call


@pytest.fixture
def sent(shell, submit):
    def call(*arguments, **keywords):
        said = submit(*arguments, **keywords)
        assert said.code == 0, said.err
        return shell.client.requests[-1]

    return call


@pytest.mark.parametrize(
    ("arguments", "flags"),
    [
        ("isolation='minimal'", "--isolation minimal"),
        ("allow_read=['.'], allow_write=['/usr']", "--allow-read . --allow-write /usr"),
        ("allow_net=True", "--allow-net"),
        ("allow_net=['example.org:443']", "--allow-host example.org:443"),
        ("secrets=['A', 'B']", "--secret A --secret B"),
        ("input=['hello.py']", "--input hello.py"),
        ("include=['hello.py']", "--include hello.py"),
        ("image='science'", "--image science"),
        ("image=blixard.Image(packages=['rich>=1'], python='3.13')", "--with 'rich>=1' --python 3.13"),
        ("encoding='pickle'", "--typed"),
        ("encoding='msgpack'", "--typed"),
        ("unique_key='a', unique_policy='replace'", "--unique-policy replace"),
    ],
)
def test_what_an_untrusted_file_may_not_decide_needs_the_flag_that_the_error_gives(shell, submit, arguments, flags):
    said = submit(arguments)
    assert (said.code, shell.clients) == (2, [])
    assert said.err.endswith(f" add {flags}\n")
    assert submit(arguments, flags).code == 0


@pytest.mark.parametrize(
    ("arguments", "suggested", "flags"),
    [
        ("timeout=f()", "--timeout TIME", "--timeout 5"),
        ("isolation=os.getenv('I')", "--isolation LEVEL", "--isolation standard"),
        ("retry=f(), retry_on=OSError", "--retries N", "--retries 1"),
        ("unique_key=f(), unique_scope=5", "--unique-key KEY", "--unique-key a"),
        ("env={'A': os.getenv('A')}", "--env A=VALUE", "--env A=1"),
        ("env=f()", "--env NAME[=VALUE]", "--env A=1"),
        ("labels=dict(zone=f(), disk='ssd')", "--label zone=VALUE", "--label zone=a"),
        ("retry=blixard.RetryPolicy(retries=1, delay=f())", "--retry-delay TIME", "--retry-delay 5"),
        ("allow_net=f()", "--allow-host HOST:PORT", "--allow-host a.org:1"),
        ("allow_net=['a.org:1', f()]", "--allow-host a.org:1 --allow-host HOST:PORT", "--allow-host a.org:1"),
    ],
)
def test_an_unreadable_value_needs_a_flag(submit, arguments, suggested, flags):
    assert submit(arguments).err.endswith(f" add {suggested}\n")
    assert submit(arguments, flags).code == 0


@pytest.mark.parametrize(
    ("arguments", "flags", "message"),
    [
        ("max_output_bytes=f()", "", "no flag"),
        ("input={'x/n.py': 'hello.py'}", "", "no flag"),
        ("env={'A': f(), 'B': f()}", "--env A=1", "add --env B=VALUE"),
        ("cleanup=True", "", "only to the children"),
        ("timeout='5s'", "", "the options of jobs.py:work: timeout"),
        ("timeuot=5", "", "did you mean timeout?"),
        ("allow_net=False", "--isolation minimal", "cannot be enforced"),
    ],
)
def test_an_option_that_cannot_apply_is_refused(submit, arguments, flags, message):
    said = submit(arguments, flags)
    assert said.code == 2
    assert message in said.err


def test_an_installed_app_needs_an_isolation_level(submit, sent):
    assert submit("", app="installed=True").err.endswith(" add --isolation standard\n")
    assert sent("", "--isolation standard", app="installed=True").spec.requirements.app is None


def test_what_grants_nothing_needs_no_flag(sent, monkeypatch):
    nothing = "allow_read=[], allow_net=False, secrets=(), image=None, isolation='standard'"
    sent(f"{nothing}, schedule=f(), timezone='Europe/Berlin', overlap='skip', job_globals=f()")
    monkeypatch.setenv("BLIXARD_SANDBOX__DEFAULT_ISOLATION", "minimal")
    assert sent("isolation='minimal'").spec.requirements.isolation == "minimal"
    assert sent("allow_net=False").spec.requirements.isolation == "standard"


def test_a_flag_overrides_the_declared_value(sent):
    declared = "timeout=5, priority=3, delay=60, tags=['a'], env={'A': '1', 'B': '1'}, labels={'a': '1', 'b': '1'}"
    request = sent(declared, "--timeout 9 --priority 0 --at 2100-01-01T00:00Z --tag b --env B=2 --label b=2")
    spec, (job,) = request.spec, request.jobs
    assert (spec.timeout, spec.tags, job.priority, job.delay) == (9, ("b",), 0, None)
    assert (spec.environment, spec.requirements.labels) == ({"A": "1", "B": "2"}, {"a": "1", "b": "2"})
    assert not sent("warm=True", "--isolation maximum").spec.warm
    assert sent("vm_mode='service'", "--isolation maximum").spec.requirements.vm_mode is None


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--retries 1", RetryPolicy(retries=1, delay=7, max_lost=1, retry_on=("OSError",))),
        ("--retry-delay 2 --retry-on Busy", RetryPolicy(retries=3, delay=2, max_lost=1, retry_on=("Busy",))),
        ("--retries 0", RetryPolicy(delay=7, max_lost=1)),
    ],
)
def test_a_flag_overrides_one_part_of_the_retry_policy(sent, flags, expected):
    policy = "retry=blixard.RetryPolicy(retries=3, delay=7, max_lost=1), retry_on=OSError"
    assert sent(policy, flags).spec.retry == expected


@pytest.mark.parametrize("command", ["submit", "run --no-stdin"])
def test_the_declared_output_limit_applies(sent, command):
    assert sent("max_output_bytes=10", command=command).spec.max_output_bytes == 10


def test_a_flag_for_an_unreadable_entry_keeps_the_others(sent):
    policy = "blixard.RetryPolicy(retries=f(), delay=60, no_retry_on=(KeyError,))"
    spec = sent(f"env={{'DRY': '1', 'REGION': f()}}, retry={policy}", "--env REGION=us --retries 2").spec
    assert spec.environment == {"DRY": "1", "REGION": "us"}
    assert spec.retry == RetryPolicy(retries=2, delay=60, no_retry_on=("KeyError",))


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("def own(f): return app.job(isolation='maximum')(f)\n@own\ndef work(): ...", "`own = app.job(…)`"),
        ("def own(**given): return app.job(**given)\n@own(timeout=1)\ndef work(): ...", "`own = app.job(…)`"),
        ("@app.job(allow_net=True)\ndef base(): ...\nwork = wrap(base)", "add --allow-net"),
        ("class Own(blixard.App): ...\napp = Own('x', installed=True)\n@app.job\ndef work(): ...", "is installed"),
    ],
)
def test_indirect_options_are_not_dropped(shell, source, message):
    Path("jobs.py").write_text(f"import blixard\napp = blixard.App('x')\n{source}\n")
    said = shell.run("submit", "jobs.py:work")
    assert (said.code, message in said.err) == (2, True), said.err


@pytest.mark.parametrize(
    ("arguments", "flags", "code"), [("", "", 2), ("", "--env DRY_RUN", 0), ("job_globals=['DRY']", "", 0)]
)
def test_a_global_from_a_variable_of_the_shell_is_refused(shell, monkeypatch, arguments, flags, code):
    monkeypatch.setenv("DRY_RUN", "1")
    Path("shop_flags.py").write_text("import os\nDRY = os.getenv('DRY_RUN') == '1'")
    source = f"import blixard, shop_flags\n@blixard.App('x').job({arguments})\ndef work(): return shop_flags.DRY\n"
    Path("jobs.py").write_text(source)
    said = shell.run("--quiet", "submit", *flags.split(), "jobs.py:work")
    assert (said.code, "add --env DRY_RUN," in said.err) == (code, bool(code))
