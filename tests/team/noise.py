"""One team's flood of jobs, and how many of them a job of the other team waits for."""

from __future__ import annotations

import msgspec

from blixard.protocol.routes import JSON
from tests.team.routes import spec_of
from tests.team.team import Team
from tests.team.work import Work

FLOOD = 200
MOST_PASSED = FLOOD // 2
"""Jobs of the flood that may end while a single one of the other team waits and runs. The teams take turns, so it is a
few for each slot.
"""


async def check_turns(noisy: Team, work: Work) -> list[str]:
    """Submit a flood, then one job of the other team; return a sentence if that had to wait for the flood."""
    spec = spec_of(noisy, name=f"{noisy.mark}-flood", queue="default", payload={"kind": "command", "argv": ["true"]})
    body = {"spec": spec, "jobs": [{"priority": 1000}] * FLOOD}
    await noisy.ask("flood", "POST", "/api/v1/jobs", headers={"content-type": JSON}, content=msgspec.json.encode(body))
    job = await work.submit()
    await work.wait_for(job)
    # The server's times, because the flood goes on while this test reads the job's output.
    view = (await work.team.ask("job", "GET", f"/api/v1/jobs/{job}")).json()
    passed = await _count_ended(noisy, view["created_at"], view["finished_at"])
    await noisy.ask(
        "bulk",
        "POST",
        "/api/v1/jobs/bulk",
        headers={"content-type": JSON},
        content=msgspec.json.encode({"action": "cancel", "where": {"name": f"{noisy.mark}-flood"}}),
    )
    if passed > MOST_PASSED:
        return [f"a job of {work.team.name} waited for {passed} jobs of {noisy.name}"]
    return []


async def _count_ended(team: Team, since: str, until: str) -> int:
    params = {"name": f"{team.mark}-flood", "state": "completed", "limit": "1000"}
    params |= {"ended_since": since, "ended_until": until}
    return len((await team.ask("jobs", "GET", "/api/v1/jobs", params=params)).json()["jobs"])
