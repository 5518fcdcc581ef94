"""Every route gets values of the wrong type, depth and size in its body, query and path."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from urllib.parse import quote

import httpx
import msgspec
import pytest
from msgspec import inspect

from blixard.protocol import routes
from blixard.protocol.route import Route
from tests.dashboard.full_store import NAMESPACE, open_full_store
from tests.support.wrong_values import (
    JSON_VALUES,
    MAX_REFUSAL,
    TEXT_VALUES,
    choose_cases,
    describe_place,
    list_places,
    make_value,
    no_network,  # noqa: F401 -- a fixture
    put_value,
)
from tests.unit.server.api.harness import Api

NAMES = {"port": "1", "problem": "1", "sandbox": "running", "program": "cell", "session": "worker_own"}
"""The resources of the full store. All others are created as ``x``, so that most requests find what they concern."""
PARAMETER = re.compile(r"{(\w+)}")
MAX_URL_TEXT = 20_000


def list_cases(route: Route) -> Iterator[tuple[Route, str, object, str]]:
    """Yield the part of the request, the place in it, and the name of the value."""
    places = [("path", name) for name in PARAMETER.findall(route.path)]
    places += [("query", name) for name in route.query.__struct_encode_fields__]
    if route.request not in (routes.NOTHING, bytes):
        places += [("body", place) for place in list_places(inspect.type_info(route.request))]
    return ((route, part, place, value) for part, place in places for value in JSON_VALUES)


async def send(api: Api, route: Route, part: str = "", place=None, value: str = "null") -> httpx.Response:
    text = JSON_VALUES[value]
    plain = TEXT_VALUES[value][:MAX_URL_TEXT]
    names = {name: NAMES.get(name, "x") for name in PARAMETER.findall(route.path)}
    path = route.path.format(**names | ({place: quote(plain, safe="")[:MAX_URL_TEXT]} if part == "path" else {}))
    query = make_value(inspect.type_info(route.query)) | ({place: plain} if part == "query" else {})
    body = route.example
    if body is None and route.request not in (routes.NOTHING, bytes):
        body = make_value(inspect.type_info(route.request))
    content = msgspec.json.encode(put_value(body, place, text) if part == "body" else body)
    headers = {"content-type": routes.JSON, routes.NAMESPACE_HEADER: NAMESPACE}
    return await api.trusted.request(route.method, path, params=query, content=content, headers=headers)


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with open_full_store(tmp_path) as store:
        await store.submit("x", job={"id": "x"})
        for route in routes.ROUTES:
            if route.method == "PUT":
                await send(store.api, route)
        await store.api.local.waits.stop()  # Long polls and streams now end immediately.
        yield store.api


@pytest.mark.usefixtures("no_network")
async def test_a_route_accepts_a_wrong_value_or_refuses_it_briefly(api: Api) -> None:
    cases = [case for route in routes.ROUTES for case in choose_cases(list(list_cases(route)), 5)]
    cases.sort(key=lambda case: case[0].method == "DELETE")
    faults = []
    for route, part, place, value in cases:
        response = await send(api, route, part, place, value)
        if response.status_code == 500 or (response.is_error and len(response.text) > MAX_REFUSAL):
            location = describe_place(place) if part == "body" else place
            faults.append(f"{route.name} {part} {location}: {value} got {response.status_code}")
    assert not faults, "\n".join(faults)
