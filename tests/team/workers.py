"""A worker of a team's own, played by the checker, so that it reads all that the server tells a worker."""

from __future__ import annotations

import hashlib
import time
from typing import Any

import msgspec

from blixard.protocol import routes
from tests.team.routes import INTRUSIONS, AnyRoute, encode
from tests.team.team import Team
from tests.team.work import Work

MOST_SYNCS = 5
"""Syncs without a job until a worker ends: its own team has cordoned or drained it, perhaps."""
MOST_LIVES = 10
"""Workers that try to run a job. The checker notes one that has not ended."""
ROOM = {"free_cpus": 4.0, "free_memory_mb": 4096}


class WorkerVisit:
    """``work``: the jobs that it runs: their labels keep other workers away."""

    def __init__(self, team: Team, other: Team, work: Work) -> None:
        self.team = team
        self.other = other
        self.work = work
        self.labels = {"team": team.mark}
        self.reported: set[str] = set()

    async def serve_one(self) -> None:
        """Submit a job, and let workers come and go until one has run it."""
        job = await self.work.submit(requirements={"labels": self.labels})
        for _ in range(MOST_LIVES):
            if job in self.reported:
                break
            await self._live()
        await self.work.wait_for(job)

    async def _live(self) -> None:
        """Begin a session, run a job at most, and sign off."""
        session = self.team.new_name("session")
        offer = {
            "capabilities": {"process": ["minimal", "standard"]},
            "labels": self.labels,
            "cpus": 4,
            "memory_mb": 4096,
        }
        name = f"{self.team.mark}-worker"
        await self._ask(routes.REGISTER, {"name": name, "session": session, "offer": offer})
        self.team.remember("session", session)
        upgrade = {"Connection": "Upgrade", "Upgrade": routes.LINK_PROTOCOL}
        await self.team.ask("worker_link", "GET", routes.WORKER_LINK.url(session=session), headers=upgrade)
        for number in range(1, MOST_SYNCS + 1):
            wanted = {"session": session, "number": number, "want": 1, "wait": 2, **ROOM}
            told = await self._ask(routes.SYNC, wanted, session)
            if told and (claimed := told.get("claimed")):
                await self._run(session, number + 1, claimed[0]["ref"])
                break
        if self.team.chance.random() < INTRUSIONS:
            await self._intrude(session)
        # Random requests seldom meet a live worker.
        for route in (routes.CORDON_WORKER, routes.UNCORDON_WORKER, routes.DRAIN_WORKER):
            await self._ask(route, None, session)
        await self._ask(routes.GOODBYE, None, session)
        self.team.forget("session", session)

    async def _run(self, session: str, number: int, ref: list[Any]) -> None:
        """Do for the server what a job of ``Work`` does."""
        output = f"{self.team.mark}-output"
        await self._ask(routes.WORKER_CALL, _call(ref, f"{self.team.mark}-step"), session)
        await self._ask(routes.WORKER_STREAMS, _values(ref, output), session)
        content = f"{output}\n".encode()
        await self._ask(routes.WORKER_LOGS, _logs(ref, f"{output}\n"), session)
        digest = hashlib.sha256(content).hexdigest()
        await self.team.ask("put_blob", "PUT", routes.PUT_BLOB.url(digest=digest), content=content)
        file = {"name": f"{output}.txt", "size": len(content), "digest": digest, "content_type": "text/plain"}
        await self._ask(routes.WORKER_ARTIFACTS, {"ref": ref, "artifacts": [file]}, session)
        now = time.time_ns() // 1000
        ended = {"ref": ref, "outcome": {"kind": "completed", "started_at": now, "finished_at": now, "exit_code": 0}}
        report = {"session": session, "number": number, "started": [[ref, now]], "finished": [ended]}
        if await self._ask(routes.SYNC, report, session) is not None:
            self.reported.add(ref[1])

    async def _intrude(self, session: str) -> None:
        """Say things of the other team's jobs, by the own session and by one of theirs."""
        theirs = self.other.pick_target("session") or session
        ref = [self.other.mark, self.other.pick_target("job_id") or "none", 1]
        ended = {"ref": ref, "outcome": {"kind": "failed"}}
        file = {"name": "foreign.txt", "size": 0, "digest": hashlib.sha256().hexdigest(), "content_type": "text/plain"}
        for each in (session, theirs):
            await self._ask(routes.WORKER_LOGS, _logs(ref, "foreign"), each)
            await self._ask(routes.WORKER_CALL, _call(ref, "foreign"), each)
            await self._ask(routes.WORKER_STREAMS, _values(ref, "foreign"), each)
            await self._ask(routes.WORKER_ARTIFACTS, {"ref": ref, "artifacts": [file]}, each)
            await self._ask(routes.SYNC, {"session": each, "number": 99, "want": 1, "finished": [ended], **ROOM}, each)
        await self._ask(routes.GOODBYE, None, theirs)

    async def _ask(self, route: AnyRoute, body: object, session: str = "") -> Any:
        """Return what a worker is told; None if it was refused."""
        path = route.url(session=session) if session else route.url()
        content = b"" if body is None else msgspec.json.encode(body)
        answer = await self.team.ask(
            route.name, route.method, path, headers={"content-type": routes.JSON}, content=content
        )
        return None if answer.is_error else answer.json() if answer.content else {}


def _call(ref: list[Any], step: str) -> dict[str, object]:
    """Return what a job asks before it takes a step."""
    return {"ref": ref, "number": 1, "kind": "step", "payload": {"position": 0, "name": step}}


def _logs(ref: list[Any], text: str) -> list[object]:
    return [{"ref": ref, "offset": 0, "records": [[time.time_ns() // 1000, "stdout", encode(text)]], "ended": True}]


def _values(ref: list[Any], text: str) -> list[object]:
    return [{"ref": ref, "number": 1, "changes": [["values", "", 0, [[text]]]]}]
