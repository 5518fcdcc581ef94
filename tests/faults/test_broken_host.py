"""One of two real workers lacks a mount, and its disk fills up. Needs root, or user namespaces."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from blixard.domain.grants import Grants
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from tests.faults.plant import PROGRAM, plant
from tests.support import own_user
from tests.support.disks import fill_disk
from tests.waiting import PATIENCE, until

UNSHARE = ["unshare", "-m"] if os.geteuid() == 0 else ["unshare", "-m", "-U", "-r"]
BROKEN_WORKER = """
mount -t tmpfs -o size=16m,mode=0700 none "$1" && mount -t tmpfs none "$2" &&
exec "$3" --data-dir "$1" worker --name broken --server "$4"
"""


def shell(script, isolation=Isolation.STANDARD, **options):
    payload = CommandPayload(argv=("sh", "-c", script))
    return JobSpec(name="job", payload=payload, requirements=JobRequirements(isolation=isolation), **options)


def test_a_broken_host_fails_no_job_and_returns(tmp_path):
    disk = tmp_path / "disk"
    data = tmp_path / "share" / "data"
    go = tmp_path / "go"
    disk.mkdir()
    data.mkdir(parents=True)
    with plant(tmp_path, worker__types="process", worker__slots=1) as site:

        def run(*arguments):
            command = [PROGRAM, "--server", site.url, *arguments]
            done = subprocess.run(command, env=site.environment, capture_output=True, text=True, check=False)
            return done.stdout + done.stderr

        def fetch(path):
            return own_user.get(site.url + path).raise_for_status().text

        site.serve("--no-worker")
        site.work("healthy")
        client = site.client()
        busy = client.submit(shell(f"until [ -e {go} ]; do sleep 0.05; done", Isolation.MINIMAL))
        until(lambda: client.job(busy).state is JobState.IN_PROGRESS, "the healthy worker is busy")
        words = [*UNSHARE, "sh", "-c", BROKEN_WORKER, "sh", str(disk), str(data.parent), PROGRAM, site.url]
        broken = site.launch(words, "broken")

        granted = client.submit(shell(f"ls {data}", grants=Grants(read=(str(data),))))
        until(lambda: [each for each in client.job(granted).attempts if each.outcome == "released"], "it is refused")
        assert client.troubles() == []

        filler = Path(f"/proc/{broken.pid}/root{disk}/filler")
        fill_disk(filler)
        writer = client.submit(shell("echo report > out/report"))
        until(lambda: any(worker.problem for worker in client.workers()), "the worker reports its disk")
        for text in (run("status"), run("workers"), fetch("/ui/workers"), fetch("/ui/")):
            assert "No space left on device" in " ".join(text.split())
        assert 'blixard_troubles{code="worker_unhealthy"} 1.0' in fetch("/metrics")

        filler.unlink()
        assert client.result(writer, timeout=PATIENCE).state is JobState.COMPLETED
        assert client.troubles() == []
        go.touch()
        assert client.result(granted, timeout=PATIENCE).state is JobState.COMPLETED
        assert [client.job(job).worker for job in (writer, granted)] == ["broken", "healthy"]
