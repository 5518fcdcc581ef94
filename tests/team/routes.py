"""Random requests at every route of the API, made from the table of routes: one that is new is asked, too."""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import httpx
import msgspec

from blixard.domain.identifiers.ids import new_id
from blixard.protocol import routes
from blixard.protocol.route import OWNER_SCOPE, Route
from tests.team.team import KEPT, Team

AnyRoute = Route[Any, Any]
Body = Any
INTRUSIONS = 0.15
"""Share of the requests that name something of the other team."""
TRIES = 6
UNKNOWN = "nobody-has-this"
ASKED_ELSEWHERE = frozenset(
    {
        "register",
        "goodbye",
        "sync",
        "worker_artifacts",
        "worker_call",
        "worker_logs",
        "worker_streams",
        "worker_link",
        "deliver",
        "connect_sandbox_port",
    }
)
"""Neither a worker's life nor a signed message is made of random requests, and a connection to a port is not one
request.
"""
NOT_DONE = {
    "greeting": "a server without a cluster greets no nodes",
    "join_cluster": "there is no cluster",
}
"""Routes that refuse everybody here, and why."""
ASKED = [route for route in routes.ROUTES if route.name not in ASKED_ELSEWHERE]
QUERIES: Mapping[str, str] = {"wait": "0", "follow": "false", "path": "."}
"""Values of the parameters that an answer depends on, wherever a route has them."""
NAMED = frozenset({"name", "reason", "value"})
"""Fields of examples that take any text."""
PARTS = {"port": "8000", "context": "default"}
"""Parts of paths that name the same in every sandbox."""
MAKES = {
    "set_limit": "limit",
    "set_queue_limit": "queue",
    "set_secret": "secret",
    "put_schedule": "schedule",
    "put_trigger": "trigger",
    "put_image": "image",
    "deploy": "app",
}


def find_missing(done: Iterable[str]) -> set[str]:
    """Return the names of routes that are not among these actions, though a team can do them."""
    return {route.name for route in routes.ROUTES if route.scopes != OWNER_SCOPE} - NOT_DONE.keys() - set(done)


def encode(text: str) -> str:
    """Return bytes as JSON has them."""
    return base64.b64encode(text.encode()).decode()


def secret_of(team: Team) -> str:
    """Return what messages to the team's triggers are signed with."""
    return f"{team.mark}-signing"


def spec_of(team: Team, **changes: object) -> dict[str, object]:
    mark = team.mark
    return {
        "name": f"{mark}-name",
        "payload": {
            "kind": "command",
            "argv": ["sh", "-c", 'echo "$0"; echo "$0" >"$BLIXARD_OUTPUT/$0.txt"', f"{mark}-output"],
        },
        "queue": f"{mark}-queue",
        "tags": [team.tag],
        "environment": {"MARK": f"{mark}-environment"},
        **changes,
    }


def _submit_graph(team: Team, _: Body) -> Body:
    first, second = team.new_name("job"), team.new_name("job")
    one = {"spec": spec_of(team), "jobs": [{"id": first}]}
    return {"requests": [one, {"spec": spec_of(team), "jobs": [{"id": second, "after": [{"job": first}]}]}]}


def _create_sandbox(team: Team, _: Body) -> Body:
    name = team.new_name("box")
    return {
        "id": new_id("box"),
        "name": name,
        "files": {"notes.txt": encode(f"{team.mark}-notes")},
        "tags": [team.tag],
    }


def _deploy(team: Team, _: Body) -> Body:
    team.remember("function", name := team.new_name("function"))
    return {"functions": [{"spec": spec_of(team, name=name, payload={"kind": "function", "function": "os:getpid"})}]}


def _open_batch(team: Team, _: Body) -> Body:
    name = team.new_name("batch")
    return {"name": name, "identity": hashlib.sha256(name.encode()).hexdigest(), "total": 3}


def _submit(team: Team, _: Body) -> Body:
    """Return a job that runs and ends, fails, waits, or reads: other routes want one of these."""
    kinds = ["job_id", *JOBS]
    kind = kinds[team.done["submit"] % len(kinds)]
    name = team.new_name("job")
    team.remember("job_id", name)
    team.remember(kind, name)
    job = {"id": name, "arguments": [f"{team.mark}-argument"], "delay": 0 if kind in {"job_id", "failing"} else 3600}
    return {"spec": spec_of(team, **JOBS.get(kind, {})), "jobs": [job]}


JOBS: Mapping[str, dict[str, object]] = {
    "failing": {"payload": {"kind": "command", "argv": ["sh", "-c", 'echo "$MARK" >&2; exit 3']}},
    "waiting": {},
    "reading": {"stdin": True},
    "pausable": {"name": "pausable"},
}
"""What makes jobs of these kinds."""
WANTS = {
    "cancel": "waiting",
    "signal": "reading",
    "input": "reading",
    "retry": "failing",
    "retry_with_code": "failing",
}
"""Kind of the job that a route is for."""
BODIES: dict[str, Callable[[Team, Body], Body]] = {
    "submit": _submit,
    "submit_graph": _submit_graph,
    "open_batch": _open_batch,
    "deploy": _deploy,
    "pause_function": lambda *_: {"name": "pausable"},
    "resume_function": lambda *_: {"name": "pausable"},
    "submit_function": lambda team, _: {"id": team.new_name("job"), "headers": {"team": team.mark}},
    "create_sandbox": _create_sandbox,
    "fork_sandbox": lambda team, _: {"id": new_id("box"), "name": team.new_name("box")},
    "snapshot_sandbox": lambda team, _: {"image": team.new_name("image").lower()},
    "put_schedule": lambda team, body: {**body, "schedule": {**body["schedule"], "spec": spec_of(team)}},
    "put_trigger": lambda team, body: {
        "trigger": {**body["trigger"], "spec": spec_of(team)},
        "secret": secret_of(team),
    },
    "add_webhook": lambda team, _: {"name": team.new_name("hook"), "url": f"http://127.0.0.1:9/{team.mark}"},
    "input": lambda team, _: {"offset": 0, "data": encode(f"{team.mark}-input"), "ended": True},
    "write_sandbox_file": lambda team, _: {"id": "file_1", "path": "notes.txt", "data": encode(f"{team.mark}-file")},
    "put_image": lambda team, _: {"packages": [f"{team.mark}-package"]},
    "give_input": lambda team, _: {"data": encode(f"{team.mark}-input")},
    "run_cell": lambda team, _: {"id": team.new_name("cell"), "code": f"x = '{team.mark}-cell'; x", "wait": 10},
    "start_program": lambda team, _: {
        "id": team.new_name("program"),
        "argv": ["cat", "notes.txt", "-"],
        "interactive": True,
        "timeout": 20,
    },
}
"""Bodies of routes whose examples would do nothing here, or too much."""
AIMS: dict[str, Callable[[Team, str], Body]] = {
    "wait": lambda _, job: {"ids": [job], "wait": 0},
    # Its own jobs are left alone: other routes need them.
    "bulk": lambda whose, job: {"action": "cancel", "where": {"tag": whose.kept_tag if KEPT in job else UNKNOWN}},
    "manage_jobs": lambda whose, job: {
        "action": "delete",
        "where": {"tag": whose.kept_tag if KEPT in job else UNKNOWN},
    },
    "remove_jobs": lambda _, job: {"ids": [job]},
}
"""Bodies that name what they are about. An intruder names things of the other team."""


def mark_example(team: Team, value: Any) -> Any:
    """Return a body like the example, with this team's mark in it."""
    if isinstance(value, dict):
        return {
            key: f"{team.mark}-{key}" if key in NAMED and isinstance(part, str) else mark_example(team, part)
            for key, part in value.items()
        }
    return [mark_example(team, part) for part in value] if isinstance(value, list) else value


def _order(route: AnyRoute) -> tuple[bool, int, bool]:
    """Return a place in a round through all routes: first what makes things, last what removes them, the inner ones
    first.
    """
    depth = route.path.count("/")
    return (True, -depth, False) if route.method == "DELETE" else (False, depth, route.method == "GET")


class RouteVisit:
    """Requests of one team at the routes."""

    def __init__(self, team: Team, other: Team) -> None:
        self.team = team
        self.other = other

    async def ask_all(self, *, intrudes: bool) -> None:
        """Ask each route; for own things until it is done, since some have ended or are called otherwise."""
        for route in (*[routes.SUBMIT] * len(JOBS), *sorted(ASKED, key=_order)):
            for _ in range(1 if intrudes else TRIES):
                answer = await self.ask(route, intrudes=intrudes)
                if answer.is_success or answer.status_code == 403:
                    break

    async def ask_missing(self) -> bool:
        """Ask again what was never done, with new jobs; return whether there was anything, also of what is asked
        elsewhere.
        """
        missing = find_missing(self.team.done)
        for route in (*[routes.SUBMIT] * len(JOBS), *(route for route in ASKED if route.name in missing)):
            await self.ask(route, intrudes=False)
        return bool(missing)

    async def ask_any(self) -> None:
        await self.ask(self.team.chance.choice(ASKED))

    async def ask(self, route: AnyRoute, *, intrudes: bool | None = None) -> httpx.Response:
        """``intrudes``: whether the path names things of the other team; None: now and then."""
        if intrudes is None:
            intrudes = self.team.chance.random() < INTRUSIONS
        content = self._content(route, intrudes=intrudes)
        names = {part: self._name(route, part, intrudes=intrudes) for part in re.findall(r"\{(\w+)\}", route.path)}
        if "digest" in names and route.request is bytes:
            names["digest"] = hashlib.sha256(content).hexdigest()
        answer = await self._send(route, names, content)
        if answer.is_success:
            self._learn(route, names, answer)
        elif answer.status_code == 404 or "sandbox_ended" in answer.text:
            for part, name in names.items():
                self.team.forget(part, name)
        return answer

    async def _send(self, route: AnyRoute, names: Mapping[str, str], content: bytes) -> httpx.Response:
        known = msgspec.structs.fields(route.query)
        query = {field.name: QUERIES[field.name] for field in known if field.name in QUERIES}
        if route.path.endswith("/file") and query:
            query["path"] = "notes.txt"
        media = {"content-type": routes.BLOB if route.request is bytes else routes.JSON} if content else {}
        return await self.team.ask(
            route.name, route.method, route.url(**names), headers=media, params=query, content=content
        )

    def _content(self, route: AnyRoute, *, intrudes: bool) -> bytes:
        if route.request is bytes:
            content = self.team.new_name("content").encode()
            is_batch = route is routes.PUT_BLOBS
            return msgspec.msgpack.encode({hashlib.sha256(content).hexdigest(): content}) if is_batch else content
        if route.example is None:
            return b""
        if route.name in AIMS:
            whose = self.other if intrudes else self.team
            job = (whose.pick_target if intrudes else whose.pick)("job_id")
            return msgspec.json.encode(AIMS[route.name](whose, job or UNKNOWN))
        example = msgspec.to_builtins(route.example)
        make = BODIES.get(route.name, mark_example)
        return msgspec.json.encode(make(self.team, example))

    def _name(self, route: AnyRoute, part: str, *, intrudes: bool) -> str:
        """Return whose thing the path names: mostly one of this team."""
        team = self.team
        if part in PARTS:
            return PARTS[part]
        if MAKES.get(route.name) == part and not intrudes:
            return team.new_name(part).replace("-", "_") if part == "secret" else team.new_name(part)
        if intrudes and (strange := self.other.pick_target(part)):
            return strange
        return team.pick(WANTS.get(route.name, part) if part == "job_id" else part) or UNKNOWN

    def _learn(self, route: AnyRoute, names: Mapping[str, str], answer: httpx.Response) -> None:
        """Remember the things that an answer names, under the parameter that names them in paths."""
        *_, last = ("", *names.items())
        if last and route.method == "PUT":
            self.team.remember(*last)
        if last and route.method == "DELETE" and route.path.endswith("}"):
            self.team.forget(*last)
        if not answer.headers.get("content-type", "").startswith(routes.JSON):
            return
        below = re.compile(re.escape(route.path) + r"/\{(\w+)\}")
        kinds = {found[1] for each in routes.ROUTES if (found := below.match(each.path))}
        for kind in kinds:
            for row in _rows(answer.json()):
                keys = ("id",) if kind.endswith("_id") else ("id", "session", "name")
                for name in {str(row[key]) for key in keys if row.get(key)}:
                    self.team.remember(
                        kind, name
                    )  # only one of them is it, and the others are forgotten when they are not found


def _rows(told: Any) -> list[dict[str, Any]]:
    """Return the things that an answer lists, or the only one that it has."""
    if isinstance(told, list):
        return [row for row in told if isinstance(row, dict)]
    if not isinstance(told, dict):
        return []
    if "id" in told:
        return [told]
    return [row for part in told.values() for row in _rows(part if isinstance(part, list) else [part])]
