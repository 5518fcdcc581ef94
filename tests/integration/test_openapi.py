"""The live API against its own OpenAPI document: generated requests, valid and not, get documented answers."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import schemathesis
from hypothesis import HealthCheck, Phase, given, seed, settings
from schemathesis import Case
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from blixard.protocol.routes import ROUTES
from blixard.server.api.application import ENDPOINTS
from blixard.server.api.openapi import build_document
from tests.seeds import choose_seed
from tests.support.live_api import live_api
from tests.waiting import PATIENCE

EXAMPLES = 12
"""Requests of each operation."""
CHECKS = [
    not_a_server_error,
    status_code_conformance,
    content_type_conformance,
    response_schema_conformance,
]
OPERATIONS = {
    str(found.ok().definition.raw["operationId"]): found.ok()
    for found in schemathesis.openapi.from_dict(
        build_document([endpoint.route for endpoint in ENDPOINTS])
    ).get_all_operations()
}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A live API on a thread of its own: the generated tests are not asynchronous."""
    directory: Path = tmp_path_factory.mktemp("openapi")
    started: list[str] = []
    ready, stop = threading.Event(), []

    async def serve() -> None:
        end = asyncio.Event()
        stop.append((asyncio.get_running_loop(), end))
        async with live_api(directory) as live:
            started.append(f"http://127.0.0.1:{live.port}")
            ready.set()
            await end.wait()

    thread = threading.Thread(target=asyncio.run, args=(serve(),), name="api")
    thread.start()
    assert ready.wait(PATIENCE)
    yield started[0]
    loop, end = stop[0]
    loop.call_soon_threadsafe(end.set)
    thread.join(PATIENCE)
    assert not thread.is_alive()


@pytest.mark.filterwarnings("ignore:Skipped test cases with unsupported payload media types")  # MessagePack logs
@pytest.mark.parametrize("name", OPERATIONS)
def test_every_answer_is_documented(name: str, server: str) -> None:
    @seed(choose_seed())
    @given(case=OPERATIONS[name].as_strategy())
    @settings(max_examples=EXAMPLES, deadline=None, suppress_health_check=list(HealthCheck), phases=[Phase.generate])
    def ask(case: Case[Any]) -> None:  # Any: the case's store of test data, which is not used here
        if isinstance(case.body, dict) and "wait" in case.body:
            case.body["wait"] = 0
        if case.operation.path.endswith("/events") and "{" not in case.operation.path:
            case.query = {**(case.query or {}), "follow": "false"}  # or the answer would go on
        if isinstance(case.query, dict) and "wait" in case.query:
            case.query["wait"] = "0"
        case.call_and_validate(base_url=server, checks=CHECKS, timeout=PATIENCE)

    ask()


def test_every_operation_is_tried_and_the_server_is_well(server: str) -> None:
    assert OPERATIONS.keys() == {route.name for route in ROUTES}
    assert httpx.get(f"{server}/api/v1/health/ready").status_code == 200
