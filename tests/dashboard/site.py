"""A real server with jobs in every state, some with texts that are meant to do harm, and a worker that is only a few
requests.
"""

from __future__ import annotations

import base64
import shlex
import time
from dataclasses import dataclass
from typing import Any

from blixard.domain.identifiers.ids import new_id
from tests.support import own_user

HURT = """<script>window.hurt=1</script>"'><img src=x onerror=window.hurt=1>{{7*7}}"""
UNSEEN = "\u202egnp.exe \x1b[31mred\x1b[0m \x00\x07 end"
LONG = "x" * 65_536
OFFER = {"capabilities": {"process": ["minimal", "standard"]}, "slots": 8, "cpus": 8, "memory_mb": 4096}
# Any: JSON of the API.
Json = Any


@dataclass
class Site:
    url: str
    token: str = ""
    namespace: str = "default"

    def ask(self, method: str, path: str, body: object = None) -> Json:
        """Ask the API and return what it answers."""
        headers = {"Content-Type": "application/json", "Blixard-Namespace": self.namespace}
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        answer = own_user.request(method, f"{self.url}/api/v1{path}", json=body, headers=headers)
        assert answer.is_success, answer.text
        return answer.json() if answer.content else None

    def submit(self, name: str, count: int = 1, **spec: object) -> list[str]:
        jobs = spec.pop("jobs", [{} for _ in range(count)])
        place = {name: spec.pop(name) for name in ("batch", "first_index") if name in spec}
        body = {
            "spec": {"name": name, "payload": {"kind": "command", "argv": ["true"]}, "retry": {"retries": 0}, **spec},
            "jobs": jobs,
            **place,
        }
        ids: list[str] = self.ask("POST", "/jobs", body)["ids"]
        return ids

    def state(self, job: str) -> str:
        state: str = self.ask("GET", f"/jobs/{job}")["state"]
        return state


@dataclass
class Worker:
    """Claims jobs and says what became of them."""

    site: Site
    session: str = "worker_of_test"
    name: str = f"w {HURT}"
    number: int = 0

    def register(self, **offer: object) -> None:
        self.site.ask("POST", "/workers", {"name": self.name, "offer": OFFER | offer, "session": self.session})

    def sync(self, **said: object) -> Json:
        self.number += 1
        body = {"session": self.session, "number": self.number, "seen": self.number - 1, **said}
        return self.site.ask("POST", f"/workers/{self.session}/sync", body)

    def claim(self, count: int) -> list[list[object]]:
        reply = self.sync(want=count, free_cpus=8, free_memory_mb=4096)
        refs = [job["ref"] for job in reply.get("claimed", [])]
        self.sync(started=[[ref, int(time.time() * 1e6)] for ref in refs])
        return refs

    def write(self, ref: list[object], text: str, *, offset: int = 0) -> None:
        """Add to the output of an attempt behind ``offset`` bytes."""
        record = [int(time.time() * 1e6), "stdout", base64.b64encode(text.encode()).decode()]
        self.site.ask("POST", f"/workers/{self.session}/logs", [{"ref": ref, "offset": offset, "records": [record]}])

    def end(self, ref: list[object], **outcome: object) -> None:
        self.sync(finished=[{"ref": ref, "outcome": outcome}])


def fill(site: Site) -> dict[str, str]:
    """Make jobs in every state and return the ids of some."""
    worker = Worker(site)
    worker.register()
    (failed,) = site.submit(HURT, tags=[HURT], queue="mail")
    (ref,) = worker.claim(1)
    worker.write(ref, f"{HURT}\n{UNSEEN}\n{LONG}\n")
    error = {"type": HURT, "message": f"{HURT} {UNSEEN} {LONG}", "traceback": f"{HURT}\n{UNSEEN}", "hint": HURT}
    worker.end(ref, kind="failed", exit_code=1, error=error)
    (completed,) = site.submit("resize", jobs=[{"arguments": [[HURT, 2**63], {}]}])
    (ref,) = worker.claim(1)
    worker.end(ref, kind="completed", exit_code=0, result={"text": HURT, "number": 12345678901234567890})
    (running,) = site.submit("import")
    worker.claim(1)
    (stuck,) = site.submit("train", requirements={"labels": {"gpu": "a100"}})
    (blocked,) = site.submit("report", jobs=[{"after": [{"job": stuck}]}])
    site.submit("later", jobs=[{"delay": 3600}])
    batch = site.ask("POST", "/batches", {"name": HURT, "identity": "0" * 64, "total": 2})["id"]
    site.submit("part", 2, requirements={"labels": {"gpu": "a100"}}, batch=batch, first_index=0)
    schedule = {"spec": {"name": HURT, "payload": {"kind": "command", "argv": ["true"]}}, "timing": {"every": 3600}}
    site.ask("PUT", "/schedules/hourly", {"schedule": schedule})
    site.ask("PUT", "/queues/mail/limit", {"concurrency": 2})
    site.ask("PUT", "/limits/api", {"rate": "5/s"})
    trigger = {"source": "github", "events": ["push"], "spec": schedule["spec"]}
    site.ask("PUT", "/triggers/deploy", {"trigger": trigger})
    site.ask("PUT", "/namespaces/data")
    site.ask("POST", "/namespaces/data/quota", {"cpus": 16, "memory_mb": 65536})
    sandbox = site.ask("POST", "/sandboxes", {"id": new_id("box"), "name": "report"})["id"]
    program = new_id("program")
    started = {"id": program, "argv": ["sh", "-c", f"echo {shlex.quote(HURT)}; exit 3"]}
    site.ask("POST", f"/sandboxes/{sandbox}/programs", started)
    return {
        "failed": failed,
        "completed": completed,
        "running": running,
        "stuck": stuck,
        "blocked": blocked,
        "batch": batch,
        "sandbox": sandbox,
        "program": f"{sandbox}/programs/{program}",
    }
