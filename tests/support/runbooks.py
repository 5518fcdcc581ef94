"""Hosts on which tests follow the manual's procedures.

Commands run in a shell as printed, except that absolute paths lead into the host's own directory, and that ``Host``
stands in for systemd and scp.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path

from tests.cluster.addresses import pick_host
from tests.cluster.network import Network
from tests.support import previous_release
from tests.support.manual import Section
from tests.support.processes import Daemon, run
from tests.waiting import PATIENCE, until_async

DATA_DIR = "BLIXARD_STORAGE__DATA_DIR"
JOB = """
import os, pathlib
print("key:", os.environ["API_KEY"][::-1])
pathlib.Path("out/report").write_text("kept")
"""
_PATH = re.compile(r"(?<![\w/])/(?=srv/|(?:var/lib|opt|etc)/blixard)")


class Host(Daemon):
    """A host with Blixard installed as a service. ``unit`` has the service's variables, ``variables`` the shell's."""

    def __init__(self, site: Site, name: str, address: str, enter: list[str]) -> None:
        super().__init__(site.directory / f"{name}.log")
        self.root = site.directory / name
        self.address = address
        self.node_id = 1
        self._site = site
        self._enter = enter
        for path in ("var/lib/blixard", "etc/blixard", "opt", "srv", "home"):
            (self.root / path).mkdir(parents=True)
        self.venv = self.root / "opt/blixard"
        self.venv.symlink_to(sys.prefix)
        self.home = self.root / "home"
        (self.home / "job.py").write_text(JOB)
        self._environment = os.environ | {"HOME": str(self.home), "PATH": f"{self.venv}/bin:{os.environ['PATH']}"}
        self.variables: dict[str, str] = {}
        (lines,) = Section("cluster.md", "Run a node as a service").blocks
        service = dict(self.locate(line).split("=", 1) for line in lines if "=" in line)
        self._serve = service["ExecStart"]
        self.unit = dict([service["Environment"].split("=")])

    def locate(self, text: str) -> str:
        return _PATH.sub(f"{self.root}/", text)

    @property
    def data_dir(self) -> Path:
        return Path(self.unit[DATA_DIR])

    def install_previous_release(self) -> None:
        """Replace the installation with a copy of the previous release, which pip may upgrade."""
        self.venv.unlink() if self.venv.is_symlink() else shutil.rmtree(self.venv)
        shutil.copytree(previous_release.venv(), self.venv, symlinks=True)
        for script in (self.venv / "bin/blixard", self.venv / "bin/pip"):
            script.write_text(script.read_text().replace(str(previous_release.venv()), str(self.venv)))

    async def start(self, command: str = "", *, options: str = "") -> None:
        """Start the server and wait until it listens, or start another command as the service."""
        variables, ready = (self.variables, "") if command else (self.unit, "listening on")
        arguments = [*self._enter, *(command or self._serve).split(), *options.split()]
        await self.spawn(arguments, ready=ready, cwd=self.home, env=self._environment | variables)

    async def shut_down(self) -> None:
        if self.is_running:
            assert await self.stop() == 0, self.log

    async def restart(self) -> None:
        await self.shut_down()
        await self.start()

    async def follow(self, commands: list[str], placeholders: dict[str, object] | None = None) -> str:
        """Run the commands, each of which must succeed. Return the output of the last one."""
        for command in commands:
            for placeholder, value in (placeholders or {}).items():
                command = command.replace(placeholder, str(value))  # noqa: PLW2901 - filled in step by step
            output = await self.run(command)
        return output

    async def run(self, command: str) -> str:
        match command.partition("  #")[0].split():
            case ["systemctl", verb, "blixard"]:
                await {"start": self.start, "stop": self.shut_down, "restart": self.restart}[verb]()
            case ["export", assignment]:
                self.variables.update([self.locate(assignment).split("=", 1)])
            case ["scp", source, target]:
                address, path = source.split(":")
                shutil.copy(self._site.find(address).locate(path), self.locate(target))
            case _:
                code, out, err = await self.attempt(command, timeout=3 * PATIENCE)  # pip builds the package.
                assert code == 0, f"{self.address}$ {command}\n{out}{err}"
                return out
        return ""

    async def attempt(self, command: str, **options) -> tuple[int, str, str]:
        enter = [] if "pip install" in command else self._enter  # the private network has no package index
        shell = [*enter, "bash", "-c", self.locate(command)]
        return await run(shell, cwd=self.home, env=self._environment | self.variables, **options)

    async def blixard(self, arguments: str) -> str:
        """Run a command of the test's own on the service's data directory."""
        return await self.run(f"blixard --data-dir {self.data_dir} {arguments}")

    async def status(self) -> dict:
        _, out, err = await self.attempt(f"blixard --data-dir {self.data_dir} cluster status --json")
        assert out, err
        return json.loads(out)

    async def run_old_job(self) -> None:
        """Store a job that has code, a secret, output and an artifact."""
        await self.blixard("secret set API_KEY <<< desserts")
        await self.blixard("run --id old --secret API_KEY job.py")


class Site:
    """The hosts of one test. They are on loopback addresses, unless there is a private ``network``."""

    def __init__(self, directory: Path, network: Network | None) -> None:
        self.directory = directory
        self.hosts: list[Host] = []
        self.access_token = ""
        self._network = network

    @property
    def running(self) -> list[Host]:
        return [host for host in self.hosts if host.is_running]

    def find(self, address: str) -> Host:
        return next(host for host in reversed(self.hosts) if host.address == address)

    async def add(self, *, instead_of: Host | None = None) -> Host:
        """Add a host with an empty disk, at the next address or at that of another host."""
        number = len(self.hosts) + 1
        if instead_of:
            address, enter = instead_of.address, instead_of._enter
        elif self._network:
            await self._network.add(number)
            address, enter = self._network.address(number), self._network.command(number)
        else:
            address, enter = pick_host(), []
        self.hosts.append(Host(self, f"host-{number}", address, enter))
        return self.hosts[-1]

    async def create_cluster(self, hosts: list[Host], options: str = "") -> None:
        (init,), _ = Section("cluster.md", "Create the cluster").blocks
        await self.complete_cluster(hosts, await hosts[0].follow([f"{init} {options}"], {"10.0.0.1": hosts[0].address}))

    async def complete_cluster(self, hosts: list[Host], printed: str) -> None:
        """Start the first host, on which `cluster init` has printed the tokens, and join the others."""
        if token := re.search(r"blx_\S+", printed):
            self.access_token = token[0]
        await hosts[0].start()
        _, join = Section("cluster.md", "Create the cluster").blocks
        for host in hosts[1:]:
            await _join(host, join, re.search(r"blxj_\S+", printed)[0])
        await asyncio.gather(*(host.start() for host in hosts[1:]))
        await self.wait_until_healthy()

    async def add_node(self, through: Host, *, instead_of: Host | None = None) -> Host:
        host = await self.add(instead_of=instead_of)
        token, join = Section("cluster.md", "Add a node").blocks
        await _join(host, join, (await through.follow(token)).strip())
        return host

    async def wait_until_healthy(self) -> None:
        """Wait until the running hosts are the cluster's voters, and all have copied its files."""
        expected = {host.node_id: True for host in self.running}

        async def is_healthy() -> bool:
            status = await self.running[0].status()
            print(status["advice"])
            is_copying = any("still cop" in advice for advice in status["advice"])
            votes = {node["id"]: node["votes"] for node in status["nodes"]}
            return not status["is_degraded"] and not is_copying and votes == expected

        await until_async(is_healthy, f"the nodes {sorted(expected)} are healthy")

    async def connect(self, client: Host) -> None:
        (commands,) = Section("cluster.md", "Connect clients and workers").blocks
        await client.follow(commands, {"blx_…": self.access_token})

    async def restart_and_check(self, *, has_output: bool = True, has_diverged: bool = False) -> None:
        """End a procedure: stop all servers, start them, read the old job on each, and run a new one."""
        hosts = self.running
        await asyncio.gather(*(host.shut_down() for host in hosts))
        await asyncio.gather(*(host.start() for host in hosts))
        if len(hosts) > 1:
            await self.wait_until_healthy()
        for host in hosts:
            assert await host.blixard("artifacts old report --output -") == "kept"
        assert json.loads(await hosts[0].blixard("job old --json"))["state"] == "completed"
        if has_output:
            assert await hosts[-1].blixard("logs old") == "key: stressed\n"
        assert await hosts[-1].blixard("run --secret API_KEY job.py") == "key: stressed\n"
        for host in self.hosts:
            assert not re.search("Traceback|panicked", host.log)
            assert has_diverged or "data differs" not in host.log


async def _join(host: Host, commands: list[str], token: str) -> None:
    join, *rest = commands
    printed = await host.follow([re.sub(r"10\.0\.0\.\d", host.address, join)], {"blxj_…": token})
    host.node_id = int(re.search(r"is node (\d+)", printed)[1])
    for command in rest:
        await host.run(command)


@contextlib.asynccontextmanager
async def open_site(tmp_path_factory, *, private_network: bool = False) -> AsyncIterator[Site]:
    """Yield a site without hosts. In a private network, which needs root, hosts have the manual's addresses."""
    network = Network("10.0.0") if private_network else None
    site = Site(tmp_path_factory.mktemp("site"), network)  # With tmp_path, socket paths could be too long.
    try:
        if network:
            await network.open()
        yield site
    finally:
        for host in site.hosts:
            await host.kill()
            print(f"--- {host.root.name}\n{host.log[-3000:]}")
        if network:
            await network.close()
