"""Sandboxes to work in have the options of jobs, and tell what happens to them: the same with a server and without."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shlex
import subprocess
import sys
import threading
from pathlib import Path

import httpx
import pytest

from blixard import App, Client, EventFilter, EventType, JobFilter, LimitRule, Sandbox, errors
from blixard.domain.identifiers.ids import TURN_TAG, new_id
from blixard.protocol.boxes import CreateSandboxRequest, SandboxState
from blixard.protocol.events import StreamEvent
from tests.integration.terminal_rig import PROGRAM
from tests.support.package_index import index
from tests.support.sandboxes import fetch
from tests.waiting import until

__all__ = ["index"]


def test_an_app_makes_sandboxes_where_its_jobs_are(client: Client) -> None:
    app = App("shop", client=client)
    with app.sandbox(files={"a.txt": "one"}, env={"MODE": "fast"}) as box:
        assert box.commands.run("cat a.txt; echo -n $MODE").stdout == "onefast"
        assert [view.id for view in Sandbox.list(client=client)] == [box.id]

    async def work() -> str:
        async with await app.sandbox_async(files={"a.txt": "two"}) as box:
            return (await box.commands.run("cat a.txt")).stdout

    assert asyncio.run(work()) == "two"


def test_a_secret_is_a_variable_that_no_output_shows(client: Client) -> None:
    client.secrets.set("API_KEY", "open sesame")
    with pytest.raises(errors.InvalidRequest, match="secret 'OTHER' not found"):
        Sandbox.create("one", secrets=["OTHER"], client=client)
    with Sandbox.create("one", secrets=["API_KEY"], client=client) as box:
        assert box.commands.run("echo -n $API_KEY | wc -c; echo $API_KEY; echo -n $API_KEY >&2").stdout == "11\n***\n"
        shown = box.run_code("import os\nprint(os.environ['API_KEY'])\nos.environ['API_KEY']")
        assert (shown.stdout, shown.text) == ("***\n", "'***'")
        box.pause()
        client.secrets.set("API_KEY", "another one")
        assert box.commands.run("echo -n $API_KEY | wc -c").stdout == "11\n"
        assert box.run_code("import os; os.environ['API_KEY'][:7]").text == "'another'"
        assert box.info().secrets == ("API_KEY",)
        box.kill()


def test_input_files_are_copied(client: Client, tmp_path: Path) -> None:
    (tmp_path / "large.bin").write_bytes(os.urandom(3 << 20))
    (tmp_path / "empty").touch()
    files = {"data/large.bin": tmp_path / "large.bin", "empty": tmp_path / "empty"}
    with Sandbox.create(input=files, client=client) as box:
        assert box.files.read_bytes("data/large.bin") == (tmp_path / "large.bin").read_bytes()
        assert box.files.read_bytes("empty") == b""


def test_what_only_jobs_can_have_is_refused_in_clear_words(client: Client) -> None:
    for options, reason in (
        ({"isolation": "maximum", "allow_write": ["/var/tmp"]}, "cannot write to the host"),
        ({"isolation": "minimal"}, "support only standard and maximum isolation, not minimal"),
        ({"image": "debian"}, "there is no image 'debian'"),
        ({"retries": 3}, "do not support the option 'retries'"),
        ({"labels": {"zone": "a"}}, "lacks the label zone=a"),
        ({"limits": ["customers"]}, "customers"),
    ):
        with pytest.raises(errors.InvalidRequest, match=reason):
            Sandbox.create("one", client=client, **options)  # type: ignore[arg-type]  # some of them are wrong
    assert Sandbox.list(client=client) == []


def test_one_that_counts_for_a_limit_waits_for_its_turn(client: Client) -> None:
    client.limits.set("tenants", LimitRule(concurrency=1))
    first = Sandbox.create("first", limits=["tenants"], tags=["mine"], client=client)
    made: list[Sandbox] = []
    creating = threading.Thread(
        target=lambda: made.append(Sandbox.create("second", limits=["tenants"], share="ann", client=client))
    )
    creating.start()

    def waits() -> bool:
        found = {view.name: view for view in client.sandboxes.list()}
        return "second" in found and "the limit 'tenants' allows 1" in client.sandboxes.get("second").reason

    def pending() -> list[str | None]:
        return [view.name for view in client.sandboxes.list(states=[SandboxState.PENDING])]

    until(waits, "the second one says what it waits for")
    assert pending() == ["second"]
    assert [view.name for view in Sandbox.list(tag="mine", client=client)] == ["first"]
    first.pause()
    creating.join(60)
    assert pending() == []
    assert made[0].commands.run("echo on").stdout == "on\n"
    assert client.jobs().jobs == []
    states = {job.name: job.state for job in client.jobs(JobFilter(tag=TURN_TAG)).jobs}
    assert states == {"sandbox first": "completed", "sandbox second": "in_progress"}
    made[0].kill()
    until(lambda: client.jobs(JobFilter(tag=TURN_TAG)).jobs[0].state.is_terminal, "its turn ends with it")


def test_events_tell_what_happens_to_sandboxes_if_asked_for(client: Client) -> None:
    box = Sandbox.create("one", client=client, idle_timeout=1)

    def told(where: EventFilter | None = None) -> list[StreamEvent]:
        found = client.stream_events(after=0, follow=False, where=where)
        return [event for event in found if event.job_id == box.id]

    def happened() -> list[tuple[str, str | None]]:
        return [(event.type, event.name) for event in told(EventFilter(sandboxes=True))]

    until(lambda: ("paused", "one") in happened(), "the pause is told")
    box.extend(idle_timeout=600)  # else it could pause again before its end
    box.commands.run("true")
    box.kill()
    until(lambda: ("ended", "one") in happened(), "the end is told")
    assert happened() == [(kind, "one") for kind in ("created", "paused", "resumed", "ended")]
    assert told() == []
    (paused,) = told(EventFilter(types=(EventType.PAUSED,)))
    assert paused.reason == "the sandbox was idle for 1 s"
    assert len(list(client.stream_events(after=0, follow=False, where=EventFilter(job=box.id)))) == 4


def test_a_paused_one_is_kept_for_longer_without_waking_it(client: Client) -> None:
    box = Sandbox.create("one", client=client, keep=3600)
    box.pause()
    before = box.info()
    after = box.extend(keep=7200)
    assert after.state is SandboxState.PAUSED
    assert before.expires_at is not None
    assert after.expires_at is not None
    assert 3500 < (after.expires_at - before.expires_at).total_seconds() < 3700


def test_a_sandbox_opens_the_place_of_a_job(tmp_path: Path) -> None:
    environment = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(tmp_path / "data")}

    def run(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [PROGRAM, *words], check=False, env=environment, capture_output=True, text=True, cwd=tmp_path
        )

    (tmp_path / "sales.csv").write_text("apples,3\n")
    (tmp_path / "helper.py").write_text("def fail(text):\n    raise ValueError(text)\n")
    (tmp_path / "report.py").write_text(
        "import helper, os, sys\nhelper.fail(open(sys.argv[1]).read() + os.environ['MODE'])\n"
    )
    failed = run("run", "--input", "sales.csv", "--env", "MODE=fast", "report.py", "--", "sales.csv")
    assert "ValueError: apples,3" in failed.stderr
    made = run("sandbox", "create", "look", "--from-job", "last")
    command = made.stderr.partition("the job runs: ")[2].splitlines()[0]
    assert command == "python3 /work/code/report.py sales.csv"
    again = run("sandbox", "exec", "look", "--", "sh", "-c", f"{command}; ls")
    assert again.stdout == "code\nsales.csv\n"
    assert "ValueError: apples,3\nfast" in again.stderr
    assert "omit the other options" in run("sandbox", "create", "x", "--from-job", "last", "--cpus", "1").stderr


def test_who_grants_a_relative_path_is_told_where_it_is(tmp_path: Path) -> None:
    command = [PROGRAM, "--data-dir", str(tmp_path / "data"), "sandbox"]
    (tmp_path / "my files").mkdir()
    (tmp_path / "my files" / "sales.csv").touch()
    made = subprocess.run(
        [*command, "create", "one", "--allow-read", "my files"],
        check=True,
        capture_output=True,
        text=True,
        cwd=tmp_path,
    )
    words = shlex.split(made.stderr.partition("run a command in it: ")[2])
    assert words[:5] == ["blixard", "sandbox", "exec", "one", "--"]
    assert "sales.csv" in subprocess.run([*command, *words[2:]], check=True, capture_output=True, text=True).stdout


def test_pip_reaches_what_it_is_configured_for_and_nothing_else(tmp_path: Path, index: str) -> None:
    configuration = {name: value for name, value in os.environ.items() if not name.startswith("PIP_")}
    environment = {
        **configuration,
        "BLIXARD_STORAGE__DATA_DIR": str(tmp_path / "data"),
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_INDEX_URL": index,
    }

    def run(*words: str) -> str:
        return subprocess.run([PROGRAM, *words], check=True, env=environment, capture_output=True, text=True).stdout

    install = "import greeting, os\nprint(greeting.text, 'password' in str(os.environ))"
    run("sandbox", "create", "one", "--allow-host", "pip")
    assert "hello False" in run("sandbox", "code", "one", f"%pip install greeting\n{install}")
    script = "python3 -m pip install --user --break-system-packages greeting"
    assert "greeting-1.0" in run(
        "run",
        "--allow-host",
        "pip",
        "--",
        "sh",
        "-c",
        f"{script} 2>&1 || {sys.executable} -m pip install -t . greeting",
    )


@pytest.mark.release
def test_the_command_line_has_the_same_options(tmp_path: Path) -> None:
    environment = {
        **os.environ,
        "BLIXARD_STORAGE__DATA_DIR": str(tmp_path / "data"),
        "BLIXARD_WORKER__LABELS": "zone=a",
    }

    def run(*words: str, code: int = 0) -> str:
        done = subprocess.run(
            [PROGRAM, *words], check=False, env=environment, capture_output=True, text=True, cwd=tmp_path
        )
        assert done.returncode == code, done.stderr
        return done.stdout if code == 0 else done.stderr

    (tmp_path / "sales.csv").write_text("apples,3\n")
    run("sandbox", "create", "one", "--input", "sales.csv", "--label", "zone=a", "--tag", "mine", "--env", "MODE=fast")
    assert run("sandbox", "exec", "one", "--", "sh", "-c", "cat sales.csv; echo $MODE") == "apples,3\nfast\n"
    assert "there is no image" in run("sandbox", "create", "two", "--image", "debian", code=2)
    assert [box["name"] for box in json.loads(run("sandbox", "list", "--label", "zone", "--json"))] == ["one"]
    assert json.loads(run("sandbox", "list", "--label", "zone=b", "--json")) == []
    assert json.loads(run("sandbox", "pause", "one", "--json"))["expires_at"] is None
    assert "kept until 2" in run("sandbox", "extend", "one", "--keep", "30d")
    run("sandbox", "fork", "one", "copy")
    assert "kept until it is deleted" in run("sandbox", "pause", "copy")
    assert "kept until it is deleted" in run("sandbox", "extend", "one", "--keep", "forever")
    assert "output is incomplete" in run("sandbox", "exec", "one", "--", "seq", "2000000", code=125)
    assert "output is incomplete" in run("sandbox", "code", "one", "print('x' * 11_000_000)", code=125)
    assert "\tpaused\t" in run("events", "--sandboxes")
    assert run("events") == ""


def test_what_ran_before_a_pause_stays_known(client: Client) -> None:
    box = Sandbox.create(client=client)
    for number in range(3):
        box.run_code(f"print({number})")
        box.commands.run(f"echo {number}")
        box.pause()
    box.commands.run("echo 3")
    programs = client.sandboxes.programs(box.id)[::-1]
    said = [client.sandboxes.output(box.id, program.id).parts[-1].data for program in programs]
    assert said == [b"0\n", b"0\n", b"1\n", b"1\n", b"2\n", b"2\n", b"3\n"]
    box.kill()


def test_a_deadline_stops_a_busy_program_and_keeps_files(client):
    request = CreateSandboxRequest(id=new_id("box"), files={"a": b"kept"}, pause_after=2)
    assert client.sandboxes.create(request).pauses_at is not None
    box = Sandbox.connect(request.id, client=client)
    assert box.commands.run("while :; do :; done").problem == "the sandbox stopped"
    until(lambda: box.info().timed_out)
    assert not box.resume().timed_out
    assert box.files.read("a") == "kept"


@pytest.mark.parametrize("auto_resume", [False, True])
def test_a_port_request_resumes_on_request(client, auto_resume):
    made = client.sandboxes.create(CreateSandboxRequest(id=new_id("box"), auto_resume=auto_resume))
    client.sandboxes.pause(made.id)
    with contextlib.suppress(httpx.TransportError):
        fetch(client.sandboxes.link_port(made.id, 8000).url)
    assert client.sandboxes.get(made.id).state == ("running" if auto_resume else "paused")
