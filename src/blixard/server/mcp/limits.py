"""The limits that the user has set for an agent, and the instructions that describe them."""

from __future__ import annotations

from pathlib import Path

import msgspec

from blixard.domain.network.host import PIP
from blixard.domain.spec import JobSpec
from blixard.protocol.boxes import DEFAULT_IDLE_SECONDS


class AgentLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The limits that the user has set for an agent.

    - ``spec``: the permissions of sandboxes and jobs, expressed as a job spec.
    - ``shared``: the host directories available for copying. None for a remote agent, which cannot copy files and gets
      its limits from the server URL.
    - ``private``: Blixard's own paths, which are not shared with the directories above them.
    - ``is_served``: whether a server runs the jobs, so that they outlive the session.
    """

    spec: JobSpec
    shared: tuple[Path, ...] | None = ()
    private: tuple[str, ...] = ()
    max_sandboxes: int = 10
    idle_timeout: float = DEFAULT_IDLE_SECONDS
    jobs: bool = True
    is_served: bool = True

    def option_hint(self, option: str, *values: str) -> str:
        """Return a hint on how the user can set an option, for the agent to pass on."""
        if self.shared is None:
            name = option.replace("-", "_")
            return f"ask the user to add this to the server's URL: {'&'.join(f'{name}={value}' for value in values)}"
        return f"ask the user to start the server with: {' '.join(f'--{option} {value}' for value in values)}"

    def build_instructions(self) -> str:
        """Describe the setup, so that the agent need not discover it through errors."""
        machine = "a server" if self.shared is None else "the user's own machine"
        introduction = (
            f"Run commands and Python code in sandboxes on {machine}. Tools use this project's sandbox unless you pass "
            "`sandbox`. Its files persist across sessions, and its working directory is /work."
        )
        lines = [introduction, *self._describe_files(), self._describe_network()]
        if self.spec.requirements.memory_mb is not None:
            lines.append(f"Memory is limited to {self.spec.requirements.memory_mb} MiB.")
        if self.spec.secrets:
            lines.append(f"Secrets in environment variables: {', '.join(self.spec.secrets)}.")
        if self.jobs and self.is_served:
            lines.append("Jobs keep running after this session ends.")
        elif self.jobs:
            lines.append(
                "Unless the user runs `blixard serve`, a job stops when this session ends, and starts over at the next "
                "`wait`."
            )
        return "\n".join(lines)

    def _describe_files(self) -> list[str]:
        grants = self.spec.grants
        mounts = [f"{grants.place_of(path)} (read-only)" for path in grants.read if path not in grants.write]
        mounts += [f"{grants.place_of(path)} (writable: work there in place, without copying)" for path in grants.write]
        visible = (
            f"It sees only these host paths: {', '.join(mounts)}." if mounts else "It cannot see the host's files."
        )
        if self.shared is None:
            return [visible]
        if not self.shared:
            return [visible, f"To use copy_in and copy_out, {self.option_hint('share-dir', 'DIR')}"]
        return [visible, f"Shared directories, for copy_in and copy_out: {', '.join(map(str, self.shared))}"]

    def _describe_network(self) -> str:
        grants = self.spec.grants
        if grants.network:
            return "It has network access, and `pip install` works."
        hosts = ["pip's package index" if host == PIP else host for host in grants.hosts]
        reach = f"It can reach only {', '.join(hosts)}." if hosts else "It has no network."
        if PIP in grants.hosts:
            return f"{reach} `pip install` works."
        return f"{reach} To install packages, {self.option_hint('allow-host', PIP)}"
