"""A server, a worker and a client that get their tokens from files, as in a container."""

import json
import os
import signal
import sys

import httpx

from blixard.client.opening import open_client
from blixard.core.services.teams.tokens import new_secret
from tests.support.processes import Daemon, run
from tests.waiting import until_async

BLIXARD = (sys.executable, "-m", "blixard")


async def test_a_job_survives_rotation_and_sigterm(tmp_path, port, monkeypatch):
    files, url = {role: tmp_path / role for role in ("editor", "worker")}, f"http://127.0.0.1:{port}"
    files["editor"].write_text(kept := new_secret())
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(tmp_path / "data"))
    assert (await run([*BLIXARD, "token", "generate", *(f"--file={path}" for path in files.values())]))[:2] == (0, "")
    assert (files["editor"].read_text(), files["worker"].stat().st_mode & 0o777) == (kept, 0o600)
    assert not (tmp_path / "data").exists()

    declared = [{"name": role, "role": role, "file": str(path)} for role, path in files.items()]
    settings = os.environ | {"BLIXARD_SERVER__DECLARED_TOKENS": json.dumps(declared), "BLIXARD_LEASES__DURATION": "5m"}
    serve = [*BLIXARD, "serve", "--no-worker", f"--port={port}"]
    server, worker = Daemon(tmp_path / "server.log"), Daemon(tmp_path / "worker.log")
    monkeypatch.setenv("BLIXARD_SERVER", url)
    monkeypatch.setenv("BLIXARD_SERVER__SHUTDOWN_GRACE", "5m")
    monkeypatch.setenv("BLIXARD_SERVER__TOKEN_FILE", str(files["worker"]))
    try:
        await server.spawn(serve, ready="listening", env=settings)
        await worker.spawn([*BLIXARD, "worker", "--type=process", "--sandboxes=1"])
        await until_async(lambda: "accepting up to" in worker.log)
        monkeypatch.setenv("BLIXARD_SERVER__TOKEN_FILE", str(files["editor"]))
        script = f"cd {tmp_path}; echo run >>started; until [ -e go ]; do sleep 0.1; done"
        code, job, error = await run([*BLIXARD, "submit", "--isolation=minimal", "--", "sh", "-c", script])
        assert code == 0, error
        async with open_client() as client, httpx.AsyncClient(base_url=f"{url}/api/v1") as http:

            async def is_running():
                return (await client.job(job.strip())).state == "in_progress"

            await until_async(is_running)
            await server.stop()
            for path in files.values():
                path.write_text(new_secret())
            await server.spawn(serve, ready="listening", env=settings)
            assert (await http.get("/stats", headers={"Authorization": f"Bearer {kept}"})).status_code == 401
            await until_async(lambda: worker.log.count("accepting up to") > 1)

            worker.send(signal.SIGTERM)
            assert await is_running()
            (tmp_path / "go").touch()
            assert await worker.process.wait() == 0, worker.log
            assert (await client.job(job.strip())).state == "completed"
            assert (tmp_path / "started").read_text() == "run\n"
            assert (await http.get("/health/ready")).status_code == 200
    finally:
        await worker.kill()
        await server.kill()
