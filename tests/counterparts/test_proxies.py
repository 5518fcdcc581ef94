"""A server behind nginx on the same machine."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import httpx
import pytest

from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.errors import LimitExceeded, ServerUnreachable
from blixard.execution.worker.gateways.http_gateway import HttpGateway
from blixard.protocol.transport.proxies import find_proxy
from tests.counterparts.nginx_rig import nginx
from tests.integration.serve_rig import running
from tests.ports import refusing_port
from tests.support import own_user
from tests.support.live_api import Live, live
from tests.support.processes import run
from tests.unit.server.api.harness import SPEC

__all__ = ["live"]
FORWARDED = "proxy_set_header X-Forwarded-For $remote_addr;"
JOB = {"spec": SPEC, "jobs": [{}]}


def site(port: int, version: str = "1.1", more: str = "") -> str:
    return f"location / {{ proxy_pass http://127.0.0.1:{port}; proxy_http_version {version}; {more} }}"


@pytest.mark.parametrize("options", [{}, {"user": "root"}])
def test_a_proxy_opens_a_server_without_tokens_to_nobody(tmp_path: Path, options: dict[str, str]) -> None:
    with running(tmp_path) as server:
        target = int(server.url.rpartition(":")[2])
        sites = {"old": site(target, "1.0"), "new": site(target), "telling": site(target, more=FORWARDED)}
        with nginx(sites, **options) as ports:
            urls = {name: f"http://127.0.0.1:{port}/api/v1" for name, port in ports.items()}
            for name, url in urls.items():
                refused = [httpx.post(f"{url}/jobs", json=JOB), httpx.get(f"{url}/stats")]
                assert [answer.status_code for answer in refused] == [401, 401], name
                assert "blixard token create" in refused[0].json()["hint"]
                assert httpx.get(f"{url}/health/live").status_code == 200
            headers = {"Authorization": f"Bearer {own_user.create_token(server.url, 'read')}"}
            for url in urls.values():
                assert httpx.get(f"{url}/stats", headers=headers).status_code == 200


async def test_what_the_proxy_finds_too_large_is_an_error_at_once(live: Live, tmp_path: Path) -> None:
    token = (await live.api.token("admin"))["Authorization"].removeprefix("Bearer ")
    large = tmp_path / "large"
    large.write_bytes(bytes(2_000_000))
    with refusing_port() as closed, nginx({"default": site(live.port), "down": site(closed)}) as ports:
        async with HttpClient(ServerAddress(url=f"http://127.0.0.1:{ports['default']}", token=token)) as client:
            await client.put_blob(b"small")
            with pytest.raises(LimitExceeded, match="rejected the request as too large") as caught:
                await asyncio.wait_for(client.put_blob(large), 10)
            assert "client_max_body_size" in (caught.value.hint or "")
        gateway = HttpGateway(f"http://127.0.0.1:{ports['default']}", token=token)
        with pytest.raises(LimitExceeded, match="rejected the request as too large"):
            await gateway.put_file(large)
        await gateway.aclose()
        async with HttpClient(ServerAddress(url=f"http://127.0.0.1:{ports['down']}", token=token)) as client:
            with pytest.raises(ServerUnreachable, match="cannot reach the server"):
                await client.stats()


async def test_the_proxy_of_the_environment_is_used_but_not_for_this_machine(
    live: Live, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = (await live.api.token("read"))["Authorization"].removeprefix("Bearer ")
    find_proxy.cache_clear()
    with refusing_port() as closed, nginx({"proxy": site(live.port)}) as ports:
        monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{ports['proxy']}")
        monkeypatch.setenv("NO_PROXY", "direct.invalid")
        async with HttpClient(ServerAddress(url="http://jobs.invalid", token=token)) as client:
            assert (await client.health()).status == "ok"
        assert find_proxy("http", "direct.invalid:3020") is None
        monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{closed}")
        find_proxy.cache_clear()
        async with HttpClient(ServerAddress(url=f"http://127.0.0.1:{live.port}", token=token)) as client:
            assert (await client.health()).status == "ok"
        async with HttpClient(ServerAddress(url="http://jobs.invalid", token=token)) as client:
            with pytest.raises(ServerUnreachable, match="the proxy is unreachable: Connection refused") as caught:
                await client.health()
            assert "NO_PROXY" in (caught.value.hint or "")
    find_proxy.cache_clear()


async def test_the_cli_works_below_a_path(live):
    token = (await live.api.token("admin"))["Authorization"].removeprefix("Bearer ")
    with nginx({"proxy": f"location /blixard/ {{ proxy_pass http://127.0.0.1:{live.port}/; }}"}) as ports:
        environment = os.environ | {
            "BLIXARD_SERVER": f"http://127.0.0.1:{ports['proxy']}/blixard",
            "BLIXARD_TOKEN": token,
        }
        code, job, error = await run([sys.executable, "-m", "blixard", "submit", "--", "true"], env=environment)
        assert code == 0, error
        assert "cancelled" in (await run([sys.executable, "-m", "blixard", "cancel", job.strip()], env=environment))[1]
