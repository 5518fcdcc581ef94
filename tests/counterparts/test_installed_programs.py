"""Programs of the host work in a sandbox, or the error says why they cannot."""

import asyncio
import os
import subprocess

import pytest

from blixard.domain.grants import Grants
from blixard.domain.outcome import OutcomeKind
from tests.support.host import needs, run_as_ordinary_user
from tests.support.sandbox_backend import backend, place, run_command

__all__ = ["backend", "place"]


@needs("java")
async def test_java_finds_its_settings(backend):
    outcome, heard = await run_command(backend, "java", "-XshowSettings:properties", "-version")
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert "user.home = /home/job" in heard.stderr
    _, heard = await run_command(backend, "sh", "-c", "cat /usr/lib/jvm/*/conf/security/java.security")
    assert "security.provider.1" in heard.stdout


@needs("node")
async def test_reserved_address_space_does_not_count_as_memory(backend):
    source = "console.log(new WebAssembly.Memory({initial: 1}).buffer.byteLength)"
    _, heard = await run_command(backend, "node", "-e", source)
    assert heard.stdout == "65536\n", heard.stderr


@needs("ssh-agent")
async def test_the_ssh_agent_works_or_the_hint_names_the_user(backend, place):
    path = str(place / "agent")
    agent = await asyncio.create_subprocess_exec("ssh-agent", "-D", "-a", path, stdout=subprocess.PIPE)
    try:
        await agent.stdout.readline()  # it listens now
        options = {"grants": Grants(read=(path,)), "environment": {"SSH_AUTH_SOCK": path}}
        outcome, heard = await run_command(backend, "ssh-add", "-l", **options)
    finally:
        agent.terminate()
        await agent.communicate()
    if os.geteuid() == 0:
        assert f"{path} as user 65534" in outcome.error.hint
    else:
        assert "no identities" in heard.stdout


@pytest.mark.skipif(os.geteuid() != 0, reason="the other tests of this file run as an ordinary user already")
def test_they_work_for_an_ordinary_user_without_cgroups():
    run_as_ordinary_user(__file__)
