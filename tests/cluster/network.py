"""Machines of their own for nodes: a network namespace each, all on one switch, and cuts by which packets vanish
without a word.

Nothing of it touches the host's own network: the switch is in a namespace, too. Needs root, ``ip`` and ``nft`` (``make
setup-host``).
"""

from __future__ import annotations

import asyncio
import os
import secrets
import subprocess
from collections.abc import Iterable

PREFIX = "198.18.7"
"""Of the addresses that are kept for tests of networks (RFC 2544)."""
RULES = """
table ip cut {
    set deaf { type ipv4_addr; }
    chain incoming { type filter hook input priority 0; policy accept; ip saddr @deaf drop; }
}
"""


class Network:
    """A switch and its machines. ``close`` removes all of it."""

    def __init__(self, prefix: str = PREFIX) -> None:
        assert os.geteuid() == 0, "tests with network namespaces run as root"
        self._name = f"bx{os.getpid() % 100_000}{secrets.token_hex(2)}"
        self._prefix = prefix
        self._machines: set[int] = set()
        self._spaces: list[str] = []

    async def open(self) -> None:
        await self._add_space(self._switch)
        await self._run("ip", "-n", self._switch, "link", "add", "switch", "type", "bridge")
        await self._run("ip", "-n", self._switch, "link", "set", "switch", "up")

    async def close(self) -> None:
        """Remove every namespace, and with it its interfaces and rules."""
        spaces, self._spaces = self._spaces, []
        for space in spaces:
            await self._run("ip", "netns", "del", space)

    @property
    def _switch(self) -> str:
        return f"{self._name}s"

    def _space(self, number: int) -> str:
        return f"{self._name}n{number}"

    def address(self, number: int) -> str:
        return f"{self._prefix}.{number}"

    def command(self, number: int) -> list[str]:
        """Return what to put before a command line to run it on this machine."""
        return ["ip", "netns", "exec", self._space(number)]

    async def add(self, number: int) -> None:
        """Make a machine and plug it in."""
        space = self._space(number)
        await self._add_space(space)
        await self._run(
            "ip",
            "-n",
            self._switch,
            "link",
            "add",
            f"p{number}",
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            space,
        )
        await self._run("ip", "-n", self._switch, "link", "set", f"p{number}", "master", "switch", "up")
        await self._run("ip", "-n", space, "address", "add", f"{self.address(number)}/24", "dev", "eth0")
        await self._run("ip", "-n", space, "link", "set", "eth0", "up")
        await self._run(*self.command(number), "nft", "-f", "-", given=RULES)
        self._machines.add(number)

    async def _add_space(self, space: str) -> None:
        await self._run("ip", "netns", "add", space)
        self._spaces.append(space)
        await self._run("ip", "-n", space, "link", "set", "lo", "up")

    async def deafen(self, number: int, to: Iterable[int]) -> None:
        """From now on this machine gets nothing of what these send; they hear it as before."""
        elements = ", ".join(self.address(other) for other in to)
        await self._run(*self.command(number), "nft", f"add element ip cut deaf {{ {elements} }}")

    async def cut(self, ones: Iterable[int], others: Iterable[int]) -> None:
        """Part two groups: no packet goes from one to the other, and nobody is told."""
        ones, others = list(ones), list(others)
        for number in ones:
            await self.deafen(number, others)
        for number in others:
            await self.deafen(number, ones)

    async def heal(self) -> None:
        """Let everybody hear everybody again."""
        for number in self._machines:
            await self._run(*self.command(number), "nft", "flush", "set", "ip", "cut", "deaf")

    @staticmethod
    async def _run(*command: str, given: str = "") -> None:
        process = await asyncio.create_subprocess_exec(
            *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        told, _ = await process.communicate(given.encode())
        assert process.returncode == 0, f"{' '.join(command)}: {told.decode()}"
