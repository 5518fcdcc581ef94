"""Run tests on a changed copy of the checkout, in a bubblewrap sandbox.

A mutant may delete the wrong files, hang or leave processes behind. The sandbox therefore sees only the system's
programs, Python and the copy. It has its own network and ``/tmp``, and all its processes end with pytest.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

ROOT = Path(__file__).resolve().parents[2]
SOURCE = "src/blixard"
VISIBLE = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc", "/sys", sys.base_prefix, sys.prefix)
MAX_TEMPORARY_BYTES = 8 << 30
PYTEST = (sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", "-p", "tests.mutation.plugin")
TIERS = ("--tier=default", "--tier=integration")


class Report(msgspec.Struct):
    passed: dict[str, float] = {}
    """The seconds that each test took."""
    failed: set[str] = set()
    reached: dict[str, list[str]] = {}
    """The tests that triggered each probe."""
    is_complete: bool = False


def copy_checkout(tree: Path, folder: str = ".") -> None:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", folder]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, tree / name)


def read_report(results: Path, exit_code: int) -> Report:
    report = Report(is_complete=exit_code in {0, 1})
    durations = defaultdict(list)
    for line in (results / "phases").read_text().splitlines():
        outcome, seconds, test = line.split(" ", 2)
        if outcome == "passed":
            durations[test].append(float(seconds))
        elif outcome == "failed":
            report.failed.add(test)
    # The phases are setup, call and teardown.
    report.passed = {test: sum(phases) for test, phases in durations.items() if len(phases) == 3}
    for line in (results / "reached").read_text().splitlines():
        probe, test = line.split(" ", 1)
        report.reached.setdefault(probe, []).append(test)
    return report


@dataclass
class Scratch:
    tree: Path
    log: Path

    def run(self, command: Sequence[str], mounts: Sequence[str], seconds: float, *, writable: bool) -> int:
        """Return the exit code of a command in the sandbox. It is killed after ``seconds``."""
        sandbox = ["bwrap", "--unshare-all", "--unshare-user", "--uid", "1000", "--gid", "1000", "--cap-drop", "ALL"]
        sandbox += ["--die-with-parent", "--new-session", "--dev", "/dev"]
        sandbox += ["--proc", "/proc", "--ro-bind", "/proc/sys", "/proc/sys"]  # Root could write there.
        sandbox += ["--size", str(MAX_TEMPORARY_BYTES), "--tmpfs", "/tmp"]
        # The copy takes the checkout's place, from which the environment imports Blixard.
        sandbox += ["--bind" if writable else "--ro-bind", str(self.tree), str(ROOT), "--chdir", str(ROOT)]
        for path in VISIBLE:
            sandbox += ["--ro-bind-try", path, path]
        environment = {
            "PATH": f"{sys.prefix}/bin:/usr/bin:/usr/sbin:/bin",
            "HOME": "/tmp",
            "LANG": "C.UTF-8",
            "HYPOTHESIS_STORAGE_DIRECTORY": "/tmp/hypothesis",
        }
        command = [*sandbox, *mounts, "timeout", "--signal=KILL", str(seconds), *command]
        with self.log.open("a") as log:
            return subprocess.call(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def test(
        self,
        arguments: Sequence[str],
        changes: dict[str, str],
        seconds: float,
        *,
        plan: Sequence[str] = (),
        writable: bool = False,
    ) -> Report:
        """Run pytest, with the texts in ``changes`` mounted over their source files."""
        with tempfile.TemporaryDirectory() as directory:
            results = Path(directory)
            (results / "plan").write_text("\n".join(plan))
            (results / "phases").touch()
            (results / "reached").touch()
            mounts = ["--bind", directory, "/results"]
            for number, (file, text) in enumerate(changes.items()):
                changed = results / str(number)
                changed.write_text(text)
                mounts += ["--ro-bind", str(changed), str(ROOT / SOURCE / file)]
            exit_code = self.run([*PYTEST, *TIERS, *arguments], mounts, seconds, writable=writable)
            return read_report(results, exit_code)
