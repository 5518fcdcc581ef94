"""Random commands of the command line, each as a process of its own with a team's token."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from blixard.cli.parsing.catalogue import COMMANDS, load_group
from blixard.cli.parsing.grammar import CommandGroup, command_name
from tests.support.namespace_commands import SECRET, TRIED
from tests.team.routes import INTRUSIONS, UNKNOWN
from tests.team.team import Team

PROGRAM = str(Path(sys.executable).parent / "blixard")
FILES = {
    "words.txt": "{mark}-one\n{mark}-two\n",
    "words.py": (
        "# {mark}\nimport blixard\napp = blixard.App('words')\n\n@app.job\ndef double(word):\n    return word * 2\n"
    ),
    "jobs.txt": "-- echo {mark}-one\n-- echo {mark}-two\n",
}
"""The files in a team's working directory. Each has the team's mark: the client derives digests from them, and a
digest that both teams see counts as a leak."""
LINES = [
    *(line for lines in TRIED.values() for line in lines),
    f"run --tag {SECRET} -- echo {SECRET}",
    f"submit --tag {SECRET} -- echo {SECRET}",
    "transaction jobs.txt",
    "map words.py:double words.txt",
    f"schedule add {SECRET} --cron '0 3 * * *' -- echo {SECRET}",
    *(f"schedule {act} schedule-a" for act in ("pause", "resume", "backfill --since 2d --dry-run")),
    "schedule sync words.py",
    "deploy words.py",
    f"trigger add {SECRET} --from github -- echo {SECRET}",
    *(f"trigger {act} trigger-a" for act in ("deliveries", "pause", "resume")),
    f"sandbox create {SECRET}",
    *(f"sandbox {act} agent.shared" for act in ("why", "extend", "pause", "resume", "shell")),
    f"sandbox snapshot agent.shared {SECRET.lower()}",
    f"sandbox fork agent.shared {SECRET}-fork",
    "sandbox exec agent.shared -- ls -a . /tmp",
    "sandbox code agent.shared 'import os; os.listdir()'",
    "sandbox port agent.shared 8000 --link",
    "sandbox copy agent.shared:notes.txt copied.txt",
    "mcp",
    "problems ignore 1",
    *(f"workers {act} worker-a" for act in ("cordon", "uncordon")),
    f"limit set {SECRET} --concurrency 4",
    *(f"queue {act} {SECRET}" for act in ("set --concurrency 4", "unset", "pause", "resume")),
    "secret set SECRET_A --file words.txt",
    "secret rekey",
    "store resume",
    "store takeover",
    f"webhook add http://127.0.0.1:9/{SECRET} --name {SECRET}",
    *(f"webhook {act} hook" for act in ("resume", "deliveries")),
    "namespace set default --restricted",
    f"member add default --group {SECRET} --role viewer",
    f"person disable {SECRET}",
    f"person enable {SECRET}",
    f"token create {SECRET} --scope read",
    "token revoke token-a",
    "login",
    "logout",
    "dashboard",
]
"""Each command once at least, but for those of ``NOT_TRIED``."""
NOT_TRIED: Mapping[str, frozenset[str]] = {
    "starts a server, a worker or a virtual machine where it is typed": frozenset(
        {"serve", "worker", "cluster setup", "cluster init", "cluster join", "cluster dev", "cluster remove"}
        | {
            "image build",
            *(f"vm {act}" for act in (["setup", "exec", "shell", "pause", "resume", "stop", "snapshot", "fork"])),
        }
    ),
    "is `secret set` with the Docker login of whoever runs the tests": frozenset({"secret import-docker"}),
    "looks only at the machine where it is typed": frozenset(
        {"vms", "config show", "image list", "image prune", "doctor", "uninstall", "version", "token generate"}
        | {"compact"}
        | {f"{group}{act}" for group in ("", "cluster ") for act in ("backup", "restore", "verify")}
    ),
}
"""Commands by the reason why no team tries them here."""
KINDS: Mapping[str, str] = {
    "job-a": "job_id",
    "schedule-a": "schedule",
    "limit-a": "limit",
    "SECRET_A": "secret",
    "hook": "webhook",
    "worker-a": "session",
    "trigger-a": "trigger",
    "token-a": "token_id",
    "agent.shared": "sandbox",
}
"""Kinds of the things that the table names."""
_NAME = re.compile(rf"\b(?:{'|'.join(map(re.escape, [*KINDS, SECRET, 'default']))})\b")
PATIENCE = 120
LARGEST = 1 << 16
ENDLESS = ("wait", "stream", "run", "map", "login")
"""Commands that wait for a job, which may be in a queue that is paused, or for somebody who confirms a sign-in."""
ENOUGH = 20
"""Seconds after which one of these is ended."""


def list_commands() -> set[str]:
    """Return the words of every command that the program has."""
    return {name for top in COMMANDS for name in _list_below(top, load_group(top))}


def _list_below(top: str, group: CommandGroup) -> Iterator[str]:
    below = group.groups.get(top)
    if below is None or below.click_kwargs.get("invoke_without_command"):
        yield top
    if below is not None:
        yield from (
            f"{top} {each.name or command_name(each.function)}"
            for each in below.commands
            if not each.click_kwargs.get("hidden")
        )


def find_untried(asked: Iterable[str]) -> set[str]:
    """Return the commands that are neither among these actions nor in ``NOT_TRIED``."""
    excused = frozenset[str]().union(*NOT_TRIED.values())
    lines = [f"{action} " for action in asked]
    return {
        command
        for command in list_commands() - excused
        if not any(line.startswith(f"blixard {command} ") for line in lines)
    }


class CommandVisit:
    """One team's terminal. ``directory``: where its files are. ``left``: lines that no team has tried yet."""

    def __init__(self, team: Team, other: Team, directory: Path, left: list[str]) -> None:
        self.team = team
        self.other = other
        self._left = left
        self._place = directory / team.name
        self._place.mkdir()
        for name, text in FILES.items():
            (self._place / name).write_text(text.format(mark=team.mark))
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("BLIXARD_")}
        settings = {"SERVER": team.url, "TOKEN": team.token, "STORAGE__DATA_DIR": str(self._place / "data")}
        self._environment = inherited | {f"BLIXARD_{name}": value for name, value in settings.items()}

    async def run_left(self) -> None:
        """Run each line that is left."""
        while self._left:
            await self.run_any()

    async def run_any(self) -> None:
        """Run a line that is left, or any."""
        team = self.team
        whose = self.other if team.chance.random() < INTRUSIONS else team
        line = self._left.pop() if self._left else team.chance.choice(LINES)
        words = shlex.split(_NAME.sub(lambda found: self._name(found[0], whose), line))
        team.witness.note_said(team.name, " ".join(words))
        program = await asyncio.create_subprocess_exec(
            PROGRAM,
            *words,
            cwd=self._place,
            env=self._environment,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        told = b""
        try:
            async with asyncio.timeout(ENOUGH if words[0] in ENDLESS else PATIENCE):
                while piece := await program.stdout.read(LARGEST):
                    told += piece
                code = await program.wait()
        except TimeoutError:
            if words[0] not in ENDLESS:
                raise AssertionError(f"`blixard {line}` takes longer than {PATIENCE} s: {told[-300:]!r}") from None
            program.terminate()
            code = await program.wait()
        team.hear(f"blixard {line}", told.decode("utf-8", "replace"), is_done=code == 0)

    def _name(self, word: str, whose: Team) -> str:
        if word == SECRET:
            return whose.tag
        if word == "default":
            return whose.mark
        pick = whose.pick if whose is self.team else whose.pick_target
        return pick(KINDS[word]) or UNKNOWN
