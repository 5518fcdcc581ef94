"""Common tasks of a client on macOS or Windows. Run it with that Python, in an empty directory, with a server set."""

import asyncio
import contextlib
import importlib
import io
import os
import subprocess
import sys
from pathlib import Path

import blixard
from blixard.cli.main import run_command_line
from blixard.cli.parsing.catalogue import COMMANDS

IS_WINDOWS = sys.platform == "win32"
BINARY = bytes(range(256)) * 300 + b"\r\n"
DATA = str(Path("package/data.txt"))
FILES = {
    DATA: "a b c",
    "list.txt": f"{DATA}\n",
    "package/words.py": "def count(path):\n    return len(open(path).read().split())\n",
    "report.py": "import sys\nopen('out/' + sys.argv[1], 'w').write('two orders')\nprint('caf\\xe9')\n",
    "tasks.py": "import blixard\nfrom package.words import count\napp = blixard.App('demo')\n"
    "@app.job\ndef words(path):\n    return count(path)\n",
}


def cli(*arguments, code=0):
    """Run a command in this process, because Wine starts processes slowly. Return both of its streams."""
    output = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        actual = run_command_line(["--verbose", *arguments])
    text = output.buffer.getvalue().decode()
    assert actual == code, f"{arguments} exited with {actual}: {text}"
    return text


def pipe(*arguments, **stdin):
    return subprocess.check_output([sys.executable, "-m", "blixard", *arguments], **stdin)


def check_commands():
    for name in COMMANDS:
        assert "Usage" in cli(name, "--help")
    assert "café" in cli("run", "report.py", "--", "summary.txt")
    cli("artifacts", "last", "--download", "saved")
    assert Path("saved/summary.txt").read_text() == "two orders"
    for line in (
        "doctor",
        "status",
        "stats",
        "top",
        "jobs",
        "events",
        "workers",
        "whoami",
        "image list",
        "config show",
    ):
        cli(*line.split())
    for name in ("job", "logs", "why", "wait", "rerun"):
        cli(name, "last")
    assert "missing.txt" in cli("run", "--", "cat", "missing.txt", code=1)


def check_paths():
    assert "a b c" in cli("run", "--input", DATA, "--", "cat", "package/data.txt")
    assert "a b c" in cli("run", "--input", str(Path(DATA).absolute()), "--", "cat", "data.txt")
    assert "root:" in cli("run", "--allow-read", "/etc/passwd:/data/users", "--", "cat", "/data/users")
    assert '"result":3' in cli("map", "--json", "--files", f"{Path('package/words.py')}:count", "list.txt")
    if IS_WINDOWS:
        assert "workers cannot access" in cli("run", "--here", "--", "true", code=2)
        cli("run", "report.py", "--", "..\\outside.txt")
        assert "not a safe file name" in cli("artifacts", "last", "--download", "saved", code=2)
        assert not Path("outside.txt").exists()


def check_standard_input():
    assert pipe("run", "--", "cat", input=BINARY) == BINARY
    Path("binary").write_bytes(BINARY)
    with Path("binary").open("rb") as file:
        assert pipe("run", "--", "cat", stdin=file) == BINARY


def check_sdk():
    tasks = importlib.import_module("tasks")
    words = tasks.words
    assert words.options(input=[DATA]).submit("package/data.txt").result() == 3
    assert list(words.options(input=[DATA]).map(["package/data.txt"] * 2)) == [3, 3]
    with blixard.Sandbox.create() as box:
        cli("sandbox", "copy", str(Path("package").absolute()), f"{box.id}:package")
        assert box.commands.run("cat package/data.txt").stdout == "a b c"
        assert pipe("sandbox", "shell", box.id, input=b"pwd\n") == b"/work\n"
        box.files.download("package", "copy")
        assert Path("copy/data.txt").read_text() == "a b c"

    async def fetch_status():
        async with blixard.open_client() as client:
            return (await client.health()).version

    assert asyncio.run(fetch_status()) == blixard.__version__
    if not IS_WINDOWS:
        from blixard.testing import inline

        with inline(tasks.app):
            assert words.submit(str(Path(DATA).absolute())).result() == 3


def check_without_server():
    del os.environ["BLIXARD_SERVER"]
    for line in ("vm setup", "cluster dev"):
        assert "docker compose up" in cli(*line.split(), code=2)
    if IS_WINDOWS:
        for line in ("serve", "worker", "backup copy", "jobs", "run -- true"):
            assert "WSL" in cli(*line.split(), code=2)
        assert "docker compose up" in cli("doctor", code=1)
    assert "pivot_root" in cli("doctor", "--profile", "seccomp")


if __name__ == "__main__":
    sys.path[0], sys.stdin = str(Path.cwd()), io.StringIO()
    Path("package").mkdir()
    for file_name, content in FILES.items():
        Path(file_name).write_text(content)
    for check in (check_commands, check_paths, check_standard_input, check_sdk, check_without_server):
        check()
    print("passed on", sys.platform)
