"""`blixard mcp` as an agent's program sees it: a process that speaks on its standard input and output."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from blixard import Client, CommandPayload, JobFilter, JobSpec, Sandbox, open_client
from blixard.domain.identifiers.ids import TURN_TAG
from blixard.domain.job_limits import Share
from tests.integration.sandbox_rig import hosts
from tests.integration.serve_rig import running
from tests.integration.terminal_rig import Terminal
from tests.support.mcp_agent import BLIXARD, KNOWS_TASKS, PIXEL, Agent
from tests.support.shell import environment
from tests.waiting import PATIENCE, until


@pytest.fixture(scope="module")
def shared_agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    tmp_path = tmp_path_factory.mktemp("agent")
    (tmp_path / "shared").mkdir()
    made = Agent(tmp_path, "--share", str(tmp_path / "shared"))
    yield made
    made.close()


@pytest.fixture
def agent(shared_agent: Agent) -> Iterator[Agent]:
    """The module's server, with no sandboxes and an empty shared directory."""
    yield shared_agent
    for name in re.findall(r"^(\S+)(?: \(the project\))?: ", shared_agent.use("list_sandboxes")[0], re.MULTILINE):
        assert shared_agent.use("delete_sandbox", sandbox=name)[0] != "error"
    for path in (shared_agent.directory / "shared").iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def test_clients_of_both_kinds_find_the_same_tools(tmp_path: Path) -> None:
    agent = Agent(tmp_path, begins=False)
    modern = {"io.modelcontextprotocol/protocolVersion": "2026-07-28", "io.modelcontextprotocol/clientCapabilities": {}}
    assert agent.ask("tools/list")["error"]["code"] == -32602
    discovered = agent.ask("server/discover", _meta=modern)["result"]
    assert discovered["supportedVersions"] == ["2026-07-28"]
    begun = agent.ask("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo={})["result"]
    assert begun["protocolVersion"] == "2025-06-18"
    agent.send(b'{"jsonrpc": "2.0", "method": "notifications/initialized"}')
    tools = agent.ask("tools/list")["result"]["tools"]
    assert [tool["name"] for tool in tools][:3] == ["run_code", "run_command", "wait"]
    assert all(tool["inputSchema"]["type"] == "object" and tool["description"] for tool in tools)
    assert agent.ask("ping")["result"] == {}
    same = agent.ask("tools/list", _meta=modern)["result"]
    assert (same["resultType"], same["tools"]) == ("complete", tools)
    agent.close()


def test_a_person_who_types_the_command_is_told_what_it_is_for(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path, environment(tmp_path), "mcp")
    terminal.until('claude mcp add blixard -- blixard mcp --share-dir "$PWD"')
    terminal.press(b"\x04")
    assert terminal.close() == 0


def test_a_shared_directory_does_not_share_the_data_directory_in_it(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("shared")
    agent = Agent(tmp_path, "--share", str(tmp_path))
    try:
        agent.use("write_file", path="new/data/planted", text="")
        (tmp_path / "data/private.txt").write_text("private")
        (tmp_path / "alias").symlink_to("data")
        for source in ("data", "data/private.txt", "alias/private.txt"):
            assert "Blixard's own data" in str(agent.use("copy_in", source=str(tmp_path / source)))
        agent.use("copy_in", source=str(tmp_path), target="copy")
        assert agent.use("run_command", command="cat copy/notes.txt; test ! -e copy/data") == ("shared", "exit code 0")
        assert "Left alone" in agent.use("copy_out", source="new", target=str(tmp_path))[0]
        assert agent.use("copy_out", source="new/data/planted", target=str(tmp_path / "alias"))[0] == "error"
        assert not (tmp_path / "data/planted").exists()
    finally:
        agent.close()


def test_the_next_session_of_a_project_goes_on_with_its_files(tmp_path: Path) -> None:
    first = Agent(tmp_path)
    assert first.use("run_command", command="echo kept > note; exit 3") == ("exit code 3",) * 2
    assert first.use("write_file", path="sub/a.txt", text="one\ntwo\nthree\n") == ("Wrote sub/a.txt.",)
    first.close()
    assert hosts(tmp_path / "data") == []

    second = Agent(tmp_path)
    assert second.use("run_command", command="cat note") == ("kept\n", "exit code 0")
    (shown,) = second.use("read_file", path="sub/a.txt", first_line=2, lines=1)
    assert shown == "two\n\n[lines 2 to 2 of 3]"
    assert second.use("list_files")[0].splitlines()[0] == "note\t5"
    second.close()


def test_a_long_command_can_be_waited_for_and_a_cancelled_one_ends(agent: Agent) -> None:
    output, still = agent.use(
        "run_command", command="while [ ! -e go ]; do sleep 0.01; done; echo gone", background=True
    )
    assert output == still
    name = still.split()[-1].rstrip(".")
    agent.use("write_file", path="go", text="")
    for _ in range(2):  # an answer may get lost
        assert agent.use("wait", id=name) == ("gone\n", "exit code 0")
    assert agent.use("wait", id="program_no")[0] == "error"

    number = agent.begin("tools/call", name="run_command", arguments={"command": "touch begun; exec sleep 1000"})
    until(lambda: "begun" in agent.use("list_files")[0], "the command begins")
    agent.send(
        msgspec.json.encode({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": number}})
    )
    until(lambda: "sleep" not in agent.use("run_command", command="cat /proc/[0-9]*/comm")[0], "the command ends")


def test_python_code_keeps_its_variables_and_shows_images(agent: Agent) -> None:
    assert agent.use("run_code", code="x = 20\nprint('out')\nx + 22") == ("out\n42\n", "done")
    wrong, end = agent.use("run_code", code="x / 0")
    assert (wrong.splitlines()[-1], end) == ("ZeroDivisionError: division by zero", "failed")
    picture = (
        "class Red:\n    def __init__(self, size): self.size = size\n"
        f"    def _repr_png_(self): return {PIXEL}.ljust(self.size)\n"
    )
    assert agent.use("run_code", code=f"{picture}Red(1)") == ("done", "image", "done")
    said, *images, _ = agent.use("run_code", code="display(Red(400_000)); display(Red(400_000))")
    assert (images, "limited to 650000 bytes in total" in said) == (["image", "image"], True)
    assert agent.use("run_command", command=f"wc -c < {said.split()[-1][:-1]}")[0] == "400000\n"
    assert "timed out after 100 ms" in agent.use("run_code", code="while True: pass", timeout=0.1)[1]
    assert agent.use("run_code", code="x") == ("20\n", "done")


def test_code_waits_for_the_code_before_it(agent: Agent) -> None:
    long = "import os, time\nx = 1\nprint('begun')\nwhile not os.path.exists('go'): time.sleep(0.05)"
    first = agent.begin("tools/call", name="run_code", arguments={"code": long}, _meta={"progressToken": 1})
    assert agent.read()["params"]["message"] == "begun"
    second = agent.begin("tools/call", name="run_code", arguments={"code": "x + 1"})
    # Longer than one try takes. Numbers may come as text, and null for what is left out.
    arguments = {"command": "sleep 2; touch go", "timeout": "50", "cwd": None}
    agent.begin("tools/call", name="run_command", arguments=arguments)
    answers = {said["id"]: said["result"]["content"][0]["text"] for said in (agent.read() for _ in range(3))}
    assert (answers[first], answers[second]) == ("begun\n", "2\n")


def test_who_asks_for_progress_gets_it_and_can_stop_code(agent: Agent) -> None:
    asked = {"name": "run_code", "arguments": {"code": "x = 1\nprint('one\\ntwo')\nwhile True: pass"}}
    number = agent.begin("tools/call", **asked, _meta={"progressToken": "mine"})
    told = agent.read()
    assert (told["method"], told["params"]) == (
        "notifications/progress",
        {"progressToken": "mine", "progress": 1, "message": "two"},
    )
    agent.send(
        msgspec.json.encode({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": number}})
    )
    assert agent.use("run_code", code="x") == ("1\n", "done")


def test_a_long_call_becomes_a_task_for_clients_that_know_tasks(agent: Agent) -> None:
    task = agent.begin_task("while True: pass")
    assert agent.use("wait", id=task)[1].startswith(f"another call is already waiting for {task}")
    agent.ask("tasks/cancel", taskId=task, _meta=KNOWS_TASKS)
    until(lambda: agent.look_at(task)["status"] == "cancelled", "the task is cancelled")
    assert agent.ask("tasks/get", taskId="task_no", _meta=KNOWS_TASKS)["error"]["code"] == -32602
    assert agent.ask("tasks/get", taskId=task)["error"]["code"] == -32021


def test_wait_keeps_its_limit_as_a_task_and_can_be_stopped(tmp_path: Path) -> None:
    agent = Agent(tmp_path)  # Its job would appear in the shared server's list.

    def begin_wait(name: str, seconds: float) -> int:
        arguments = {"id": name, "seconds": seconds}
        return agent.begin("tools/call", name="wait", arguments=arguments, _meta=KNOWS_TASKS)

    def finish(task: str) -> str:
        until(lambda: agent.look_at(task)["status"] == "completed", "the task ends")
        return str(agent.look_at(task)["result"]["content"][-1]["text"])

    programs = [agent.use("run_command", command="sleep 600", background=True)[1].split()[-1][:-1] for _ in range(2)]
    job = agent.use("submit_job", command="sleep 600")[0].split()[0]
    numbers = [begin_wait(programs[0], 6), begin_wait(programs[1], 45), begin_wait(job, 6)]
    replies = {said["id"]: said["result"]["taskId"] for said in (agent.read() for _ in numbers)}
    limited, stopped, of_job = map(replies.get, numbers)
    assert "told to stop" in agent.use("wait", id=programs[1], stop=True)[0]
    assert "still running" not in finish(stopped)
    assert "still running" in finish(limited)
    assert "Call `wait` again" in finish(of_job)
    assert "still running" in finish(f"{programs[0]}@1")  # as a later server process would get it
    for name in (programs[0], job):
        agent.use("wait", id=name, stop=True)
    agent.close()


def test_a_task_outlives_the_server_that_began_it(tmp_path: Path) -> None:
    with running(tmp_path / "data", worker=True):  # or its sandbox would pause
        first = Agent(tmp_path)
        task = first.begin_task("import os\nprint('begun')\nwhile not os.path.exists('go'): pass\n42")
        until(lambda: first.look_at(task).get("statusMessage") == "begun", "its first output is told")
        assert first.look_at(task)["status"] == "working"
        job = first.use("submit_job", command="echo out")[0].split()[0]
        first.close()

        second = Agent(tmp_path)
        assert second.look_at(task)["status"] == "working"
        second.use("write_file", path="go", text="")
        for name, said in ((task, ["begun\n42\n", "done"]), (job, ["out\n", "the job completed"])):
            until(lambda name=name: second.look_at(name)["status"] == "completed", "the task ends")
            assert [part["text"] for part in second.look_at(name)["result"]["content"]] == said
        second.close()


def test_large_output_is_cut_and_kept_and_an_image_is_shown(agent: Agent) -> None:
    output, end = agent.use("run_command", command="seq 100000")
    assert end == "exit code 0"
    assert len(output) < 21_000
    place = output.partition("the full output is in ")[2].split()[0]
    assert agent.use("run_command", command=f"wc -l < {place}")[0] == "100000\n"

    (agent.directory / "shared/dot.png").write_bytes(PIXEL)
    agent.use("copy_in", source=str(agent.directory / "shared/dot.png"))
    assert agent.use("read_file", path="dot.png") == ("image",)


def test_a_command_whose_output_is_incomplete_is_an_error(agent: Agent) -> None:
    kind, text = agent.use("run_command", command="seq 2000000")
    assert (kind, text[:4], "output is incomplete" in text) == ("error", "1\n2\n", True)


def test_an_image_that_a_model_would_refuse_is_told_in_words(agent: Agent) -> None:
    head = PIXEL[:16]
    files = {
        "note.png": b"only text",
        "empty.png": b"",
        "photo.png": b"\xff\xd8\xff\xc0\0\x0b\x08\0\x01\0\x01\x01\x01\x11\0\xff\xd9",
        "wide.png": head + (12_000).to_bytes(4, "big") + (9_000).to_bytes(4, "big") + PIXEL[24:],
        "part.png": PIXEL[:-20],
    }
    shared = agent.directory / "shared"
    for name, data in files.items():
        (shared / name).write_bytes(data)
    agent.use("copy_in", source=str(shared), target=".")

    assert agent.use("read_file", path="note.png") == ("only text",)
    assert agent.use("read_file", path="empty.png") == ("It is empty.",)
    (photo,) = agent.ask("tools/call", name="read_file", arguments={"path": "photo.png"})["result"]["content"]
    assert photo["mimeType"] == "image/jpeg"
    assert "12000 x 9000 pixels" in agent.use("read_file", path="wide.png")[0]
    assert "not a text file or a valid image" in agent.use("read_file", path="part.png")[1]

    show = "class Picture:\n    def __init__(self, name): self._repr_png_ = open(name, 'rb').read\n"
    said, *images, end = agent.use("run_code", code=f"{show}for _ in range(32): display(Picture('photo.png'))")
    assert (images, end) == (["image"] * 20, "done")
    place = said.splitlines()[-1].split()[-1].rstrip("]")
    assert agent.use("run_command", command=f"cmp {place} photo.png") == ("exit code 0",) * 2
    assert "12000 x 9000" in agent.use("run_code", code="Picture('wide.png')")[0]


def test_an_image_that_is_too_large_is_shown_smaller(agent: Agent) -> None:
    dense = (
        "import os\nfrom PIL import Image\nimage = Image.frombytes('RGB', (2100, 700), os.urandom(2100 * 700 * 3))\n"
    )
    for said in (
        agent.use("run_code", code=f"{dense}image.save('dense.png')\nimage"),
        agent.use("read_file", path="dense.png"),
    ):
        assert "downscaled because the image is 2100 x 700 pixels" in said[0]
        assert said[1] == "image"


def test_code_for_notebooks_displays_by_its_own_imports(agent: Agent) -> None:
    shown = "from IPython.display import HTML, display\ndisplay(HTML('<b>3</b>'), 4)\n"
    without = "import sys\nsys.path[:] = [path for path in sys.path if 'site-packages' not in path]\n"
    for box, code in (
        ("with", shown),
        ("without", f"{without}{shown}import IPython\nassert not IPython.get_ipython()"),
    ):
        assert agent.use("run_code", code=code, sandbox=box) == ("<b>3</b>\n4\n", "done")


def test_who_can_allow_the_network_is_told_at_once_and_then_it_is_there(tmp_path: Path) -> None:
    reason = "[The sandbox has no network. To change that, ask the user to start the server with: --allow-host pip]"
    agent = Agent(tmp_path)
    begun = time.monotonic()
    for said in (
        agent.use("run_command", command="pip install left-pad"),
        agent.use("run_command", command="pip install left-pad 2>&1 | tail -1"),
        agent.use("run_code", code="!pip install left-pad"),
        agent.use("run_code", code="import urllib.request as web\nweb.urlopen('http://pypi.org')"),
    ):
        assert reason in said[0].splitlines()
    assert time.monotonic() - begun < 30  # pip's own retries take 8 seconds each time
    assert "Could not resolve" in agent.use("run_command", command="echo Could not resolve >&2; exit 1")[0]
    agent.use("create_sandbox", name="less", allow_net=[])
    agent.close()

    generous = Agent(tmp_path, "--allow-host", "127.0.0.1:9")
    said = generous.use("run_command", command="curl -sS https://127.0.0.1:9")[0]
    assert "blixard: 127.0.0.1:9 cannot be reached: " in said
    said = generous.use("run_command", command="echo Could not resolve", sandbox="less")[0]
    assert "create_sandbox without allow_net" in said
    generous.close()


@pytest.mark.parametrize("share", [".", "..", "", "sub/..", "~"])
@pytest.mark.parametrize("option", ["--share-dir", "--allow-read", "--allow-write"])
def test_a_share_that_turns_out_to_be_everything_opens_nothing(tmp_path: Path, option: str, share: str) -> None:
    home = tmp_path / "project"
    (home / "sub").mkdir(parents=True)
    command = [sys.executable, "-m", "blixard", "--data-dir", str(tmp_path / "data"), "mcp", option, share]
    environment = {**os.environ, "HOME": str(home)}
    done = subprocess.run(command, cwd=home, env=environment, input="", capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert f"{option} {share or repr(share)}` would share all of {tmp_path}" in done.stderr
    assert f"{option} /home/NAME/PROJECT" in done.stderr


def test_what_is_written_out_is_shared_even_if_it_is_the_home_directory(tmp_path: Path) -> None:
    (tmp_path / "project").mkdir()
    (tmp_path / "project/sales.csv").write_text("apples,3\n")
    home = str(tmp_path / "project")
    agent = Agent(tmp_path, "--share", home, environment={**os.environ, "HOME": home})
    agent.use("copy_in", source="sales.csv")
    assert agent.use("run_command", command="cat sales.csv")[0] == "apples,3\n"
    agent.close()


def test_an_agent_learns_that_its_directory_was_moved_or_deleted(tmp_path: Path) -> None:
    project = tmp_path / "project"
    project.mkdir()
    (project / "a.txt").touch()
    agent = Agent(tmp_path, "--share", ".")
    project.rename(tmp_path / "moved")
    assert f"{project} (moved or deleted since)" in agent.use("copy_in", source="a.txt")[1]
    shutil.rmtree(tmp_path / "moved")
    assert "a.txt is in a directory that was deleted" in agent.use("copy_in", source="a.txt")[1]
    agent.close()


def test_an_agent_stays_within_what_the_person_allows(agent: Agent) -> None:
    outside, shared = agent.directory / "secret.txt", agent.directory / "shared"
    outside.write_text("mine")
    (shared / "link").symlink_to(outside)
    for path in (outside, shared / "link", shared / "../secret.txt", "~nobody-here/secret.txt"):
        assert "is not shared with you" in agent.use("copy_in", source=str(path))[1]
        assert "is not shared with you" in agent.use("copy_out", source=".", target=str(path))[1]
    agent.use("write_file", path="out/a.txt", text="yours")
    agent.use("copy_out", source="out", target=str(shared / "result"))
    assert (shared / "result/a.txt").read_text() == "yours"

    with Client(lambda: open_client(data_dir=agent.directory / "data")) as client:
        Sandbox.create("report", client=client, allow_read=[str(outside)])
        assert agent.use("run_command", command=f"cat {outside}", sandbox="report")[1] == "exit code 1"
        assert agent.use("delete_sandbox", sandbox="report") == ("report and its files were deleted.",)
        assert [view.name for view in Sandbox.list(client=client) if view.name == "report"] == ["report"]


def test_what_is_no_request_is_answered_and_the_server_goes_on(agent: Agent) -> None:
    for line, code in ((b"{", -32700), (b"[1]", -32600), (b'{"id": 1}', -32600)):
        agent.send(line)
        assert agent.read()["error"]["code"] == code
    assert agent.ask("resources/list")["error"]["code"] == -32601
    assert agent.ask("tools/call", name="fly")["error"]["code"] == -32602
    assert agent.use("run_command")[:1] == ("error",)
    assert "valid arguments: source, target, sandbox" in agent.use("copy_in", path="sales.csv")[1]
    assert agent.use("run_command", command="echo alive", sandbox="a/b")[:1] == ("error",)
    assert agent.use("run_command", command="echo alive")[0] == "alive\n"


def test_whoever_sent_what_cannot_be_read_hears_of_it_by_its_id(agent: Agent) -> None:
    large = b"x" * (17 << 20)
    call = b'"method": "tools/call", "params": {"name": "write_file", "arguments": {"path": "a", "text": "%s"}}'
    for line in (
        b'{"id": 7, ' + call % b"\\ud83d" + b"}",
        b"{" + call % b"\\ud83d" + b', "jsonrpc": "2.0", "id": 7}',
        b'{"jsonrpc": "2.0", "id": 7, ' + call % large + b"}",
        b"{" + call % large + b', "jsonrpc": "2.0", "id": 7}',
        b'{"id": 7, "method": "ping", "params": [1]}',
        b'{"id": 7, "method": "ping", "params": {',
    ):
        agent.send(line)
        said = agent.read()
        assert (said["id"], "error" in said) == (7, True), line[:200]
    agent.send(b'{"id": 8, "method": "ping", "params": null}')
    assert agent.read() == {"jsonrpc": "2.0", "id": 8, "result": {}}


def test_several_messages_in_a_line_are_answered_in_one_if_the_revision_has_that(tmp_path: Path) -> None:
    agent = Agent(tmp_path, begins=False)
    batch = b"""[{"id": 1, "method": "tools/call",
        "params": {"name": "run_command", "arguments": {"command": "echo out"}}},
        {"method": "notifications/initialized"}, {"id": 2, "method": "ping"}, {"id": 3}]""".replace(b"\n", b"")
    agent.ask("initialize", protocolVersion="2025-03-26", capabilities={}, clientInfo={})
    agent.send(batch)
    answers = {answer["id"]: answer for answer in agent.read()}
    assert answers[1]["result"]["content"][0]["text"] == "out\n"
    assert (answers[2]["result"], answers[3]["error"]["code"]) == ({}, -32600)
    agent.ask("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo={})
    agent.send(batch)
    assert [agent.read()["id"] for _ in range(4)] == [1, None, 2, 3]
    agent.close()


@pytest.mark.parametrize("code", [pytest.param("run_command", marks=pytest.mark.release), "run_code", "wait"])
def test_ctrl_c_ends_it_at_once_whatever_runs(tmp_path: Path, code: str) -> None:
    agent = Agent(tmp_path)
    waits = f"until [ -e {tmp_path}/never ]; do echo on; sleep 0.1; done"
    job = agent.use("submit_job", command=waits)[0].split()[0]
    arguments = {"run_command": {"command": waits}, "run_code": {"code": f"!{waits}"}, "wait": {"id": job}}[code]
    agent.begin("tools/call", name=code, arguments=arguments, _meta={"progressToken": 1})
    if code != "wait":
        assert agent.read()["params"]["message"] == "on"
    agent.process.send_signal(signal.SIGINT)
    output, _ = agent.process.communicate(timeout=PATIENCE)
    assert b"Call `wait`" not in output, "the call ran until its own time limit"


def test_a_killed_server_leaves_nothing_that_runs(tmp_path: Path) -> None:
    agent = Agent(tmp_path)
    agent.use("run_command", command="sleep 1000", background=True)
    (host,) = hosts(tmp_path / "data")
    inside = host.children(recursive=True)
    os.kill(agent.process.pid, signal.SIGKILL)
    until(lambda: not any(process.is_running() for process in [host, *inside]), "everything of it ends")
    agent.process.communicate()


def test_the_next_client_finds_variables_and_what_runs_in_the_background(tmp_path: Path) -> None:
    lingers = {**os.environ, "BLIXARD_SANDBOX__LINGER": "10m", "BLIXARD_STORAGE__DATA_DIR": str(tmp_path / "data")}
    first = Agent(tmp_path, environment=lingers)
    first.use("run_code", code="x = 41")
    program = first.use("run_command", command="until [ -e go ]; do sleep 0.1; done; echo gone", background=True)
    os.kill(first.process.pid, signal.SIGKILL)  # as clients do that wait for nothing
    first.process.communicate()

    second = Agent(tmp_path, environment=lingers)
    assert second.use("run_code", code="x + 1") == ("42\n", "done")
    second.use("write_file", path="go", text="")
    assert second.use("wait", id=program[1].split()[-1].rstrip(".")) == ("gone\n", "exit code 0")
    second.close()
    (host,) = hosts(tmp_path / "data")

    def say(*words: str) -> str:
        command = [BLIXARD, "sandbox", *words]
        return subprocess.run(command, env=lingers, capture_output=True, text=True, check=True, timeout=60).stdout

    (listed,) = msgspec.json.decode(say("list", "--json"))
    assert (listed["state"], "for a few minutes, its variables" in listed["reason"]) == ("paused", True)
    assert say("code", listed["id"], "x") == "41\n"
    say("pause", listed["id"])
    until(lambda: not host.is_running(), "the process ends, since nothing runs any more")


def test_what_nobody_comes_back_to_ends_after_a_time(tmp_path: Path) -> None:
    agent = Agent(tmp_path, environment={**os.environ, "BLIXARD_SANDBOX__LINGER": "1s"})
    agent.use("run_command", command="sleep 1000", background=True)
    (host,) = hosts(tmp_path / "data")
    inside = host.children(recursive=True)
    agent.close()
    until(lambda: not any(process.is_running() for process in [host, *inside]), "everything of it ends")


def test_the_person_says_when_an_idle_sandbox_pauses(tmp_path: Path) -> None:
    for idle, seconds in (("90s", 90.0), ("2m", 120.0)):
        agent = Agent(tmp_path, "--idle", idle)
        agent.use("run_command", command="true")
        agent.close()
        with Client(lambda: open_client(data_dir=tmp_path / "data")) as client:
            assert [view.idle_timeout for view in Sandbox.list(client=client)] == [seconds]


def test_the_number_of_sandboxes_is_limited(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "--max-sandboxes", "1")
    agent.use("create_sandbox", name="first")
    assert "sandbox limit reached" in agent.use("create_sandbox", name="second")[1]
    agent.use("delete_sandbox", sandbox="first")
    assert agent.use("create_sandbox", name="second")[0] != "error"
    agent.close()


def test_jobs_run_by_themselves_and_an_agent_reaches_only_its_own(agent: Agent) -> None:
    (said,) = agent.use("submit_job", command="echo out; echo err >&2; exit 4", name="count")
    name = said.split()[0]
    output, end = agent.use("wait", id=name)
    assert sorted(output.split()[:2]) == ["err", "out"]
    assert end in output  # some clients read only the first text
    assert "exit code 4" in end
    assert agent.use("list_jobs") == (f"{name}\tfailed\tcount",)
    assert agent.use("explain_job", id=name)[0]

    later = agent.use("submit_job", command="true", delay=1000)[0].split()[0]
    assert "The job is pending" in agent.use("wait", id=later, seconds=0)[1]
    assert agent.use("cancel_job", id=later) == (f"{later} is cancelled.",)

    with Client(lambda: open_client(data_dir=agent.directory / "data")) as client:
        mine = client.submit(JobSpec(name="mine", payload=CommandPayload(argv=("true",))))
        for tool in ("wait", "cancel_job", "explain_job"):
            assert agent.use(tool, id=mine)[1].startswith(f"job '{mine}' not found")


def test_jobs_of_agents_run_code_with_files_of_the_sandbox_in_their_order(tmp_path: Path) -> None:
    agent = Agent(tmp_path)
    agent.use("write_file", path="data/a.txt", text="3 apples")
    code = "print(open('data/a.txt').read())"
    first = agent.use("submit_job", code=code, files=["data/a.txt"])[0].split()[0]
    then = agent.use("submit_job", command="echo then", after=[first])[0].split()[0]
    assert agent.use("wait", id=then) == ("then\n", "the job completed")
    assert agent.use("wait", id=first) == ("3 apples\n", "the job completed")
    assert len(agent.use("list_jobs", state="completed")[0].splitlines()) == 2
    assert agent.use("list_jobs", state="failed") == ("No jobs.",)
    assert agent.use("submit_job")[:2] == (
        "error",
        "pass either command or code\nWhat to do: use command for a shell command, or code for Python",
    )
    assert "No such file" in agent.use("submit_job", command="true", files=["no.txt"])[1]
    agent.close()


def test_a_person_allows_what_sandboxes_of_agents_use(tmp_path: Path) -> None:
    (tmp_path / "sales.csv").write_text("apples,3\n")
    with Client(lambda: open_client(data_dir=tmp_path / "data")) as client:
        client.secrets.set("API_KEY", "open sesame")
    options = ("--allow-host", "127.0.0.1:9", "--memory", "512m", "--secret", "API_KEY")
    agent = Agent(tmp_path, *options, "--allow-read", str(tmp_path / "sales.csv"))
    (said,) = agent.use("create_sandbox", name="one", allow_net=["127.0.0.1:9"], memory_mb=256)
    assert said == f"one is running. It may use: {tmp_path}/sales.csv, 127.0.0.1:9, the secret API_KEY."
    seen = agent.use("run_command", command=f"cat {tmp_path}/sales.csv; echo $API_KEY", sandbox="one")
    assert seen == ("apples,3\n***\n", "exit code 0")
    assert "--allow-host 127.0.0.1:10" in agent.use("create_sandbox", allow_net=["127.0.0.1:10"])[1]
    assert "--memory 1024" in agent.use("create_sandbox", memory_mb=1024)[1]
    assert agent.use("create_sandbox", name="one")[0] == "error"
    assert agent.use("pause_sandbox", sandbox="one")[0].startswith("one is paused. Its files are kept")
    agent.close()

    stricter = Agent(tmp_path)
    assert "which the user no longer allows" in stricter.use("run_command", command="true", sandbox="one")[1]
    stricter.close()


def test_what_agents_start_takes_the_turn_that_the_person_names(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "--job-share", "agents:2")
    job = agent.use("submit_job", command="true", delay=1000)[0].split()[0]
    assert agent.use("run_command", command="echo done")[0] == "done\n"
    with Client(lambda: open_client(data_dir=tmp_path / "data")) as client:
        (turn,) = client.jobs(JobFilter(tag=TURN_TAG)).jobs
        assert [client.job(name).spec.share for name in (job, turn.id)] == [Share("agents", 2.0)] * 2
    agent.close()


def test_a_sandbox_may_have_less_than_the_person_allows_and_never_more(tmp_path: Path) -> None:
    data = tmp_path / "shared"
    data.mkdir()
    generous = Agent(tmp_path, "--allow-net", "--allow-write", str(data))
    assert generous.use("create_sandbox", name="one", allow_net=["127.0.0.1:9"])[0].startswith("one is running")
    assert generous.use("run_command", command="echo in", sandbox="one") == ("in\n", "exit code 0")
    generous.close()

    stricter = Agent(tmp_path, "--allow-host", "127.0.0.1:9", "--allow-read", str(data))
    assert f"has access to {data} for writing" in stricter.use("run_command", command="true", sandbox="one")[1]
    stricter.close()


def test_the_person_can_leave_out_jobs(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "--no-jobs")
    assert "submit_job" not in [tool["name"] for tool in agent.ask("tools/list")["result"]["tools"]]
    assert agent.ask("tools/call", name="submit_job", arguments={"command": "true"})["error"]["code"] == -32602
    agent.close()


def test_work_is_handed_back_after_a_restart(tmp_path):
    app = tmp_path / "shared/app"
    (app / "empty").mkdir(parents=True)
    (app / "notes").write_text("old")
    (app / "build").write_text("cp build built; head -c 3000000 /dev/zero > empty/large; echo >> build")
    (app / "build").chmod(0o755)
    (app / "link").symlink_to("build")
    first = Agent(tmp_path, "--share-dir", str(app.parent))
    first.use("copy_in", source="app")
    assert first.use("run_command", command="test -L link && ./link", cwd="app")[1] == "exit code 0"
    first.close()
    (app / "notes").write_text("user")

    second = Agent(tmp_path, "--share-dir", str(app.parent))
    assert "Wrote: build, built, empty/large" in second.use("copy_out", source="/work/app/", target="app")[0]
    assert os.access(app / "built", os.X_OK)
    assert (app / "empty/large").stat().st_size == 3_000_000
    second.use("write_file", path="app/notes", text="agent")
    assert "Changed on both sides" in second.use("copy_out", source="app/notes", target="app")[1]
    assert (app / "notes").read_text() == "user"
    second.close()


def test_a_job_takes_a_directory_and_returns_files(agent):
    script = "mkdir tools; echo 'echo 42 > out/answer' > tools/run; chmod +x tools/run; touch tools/.env"
    agent.use("run_command", command=script, sandbox="other")
    (submitted,) = agent.use("submit_job", command="tools/run", files=["tools"], sandbox="other")
    assert submitted.endswith("Skipped hidden files and links: tools/.env")
    job = submitted.split()[0]
    for content in ("42\n", "edited"):
        assert agent.use("wait", id=job)[0] == f"[The job's files are in {job}/ in the sandbox: answer]\n"
        assert agent.use("read_file", path=f"{job}/answer", sandbox="other") == (content,)
        agent.use("write_file", path=f"{job}/answer", text="edited", sandbox="other")


def test_wait_can_stop_a_job(agent):
    job = agent.use("submit_job", command="true", delay=1000)[0].split()[0]
    for _ in range(2):
        assert "cancelled" in agent.use("wait", id=job, stop=True)[1]
