"""What a node refuses to start beside."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import msgspec
import pytest

from blixard.core.cluster.identity import ClusterIdentity
from blixard.core.cluster.start_checks import check_start
from blixard.errors import BlixardError, Conflict, StoreUnavailable
from tests.unit.core.cluster.identities import make_identity

VERSION = "0.3.0"
NOW = dt.datetime(2026, 11, 24, 12, 0, tzinfo=dt.UTC)


class Other:
    """Node 1, which answers with one greeting or whatever it is told."""

    def __init__(self) -> None:
        self.answer: dict[str, object] = {}
        self.status = 200
        other = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                content = msgspec.json.encode(other.answer)
                self.send_response(other.status)
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

            # Any: as the library has it.
            def log_message(self, *args: Any) -> None:
                """Say nothing."""

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._thread = Thread(target=self.server.serve_forever)
        self._thread.start()

    def greet(self, **changes: object) -> None:
        self.answer = {
            "cluster_id": "cluster_0123",
            "cluster_name": "test",
            "node_id": 1,
            "version": VERSION,
            "now": NOW,
            "authority": "",
            **changes,
        }

    @property
    def identity(self) -> ClusterIdentity:
        """Return the identity of node 2, which knows node 1 and a node 3 that does not run."""
        nodes = make_identity(2, nodes=3).nodes
        here = msgspec.structs.replace(nodes[0], http=f"127.0.0.1:{self.server.server_address[1]}")
        return msgspec.structs.replace(make_identity(2, nodes=3), nodes=(here, *nodes[1:]))

    def stop(self) -> None:
        self.server.shutdown()
        self.server.server_close()
        self._thread.join()


@pytest.fixture
def other(monkeypatch: pytest.MonkeyPatch) -> Iterator[Other]:
    for module in ("start_checks", "peers"):  # a late answer counts as none
        monkeypatch.setattr(f"blixard.core.cluster.{module}.REQUEST_TIMEOUT", 60.0)
    made = Other()
    yield made
    made.stop()


async def test_a_node_starts_beside_its_like_and_beside_nobody(other: Other, tmp_path: Path) -> None:
    other.greet()
    await check_start(other.identity, tmp_path, VERSION, NOW)
    other.greet(version="0.4.1", removed=[7])
    await check_start(other.identity, tmp_path, VERSION, NOW)
    other.status = 503
    await check_start(other.identity, tmp_path, VERSION, NOW)
    other.status, other.answer = 200, {"something": "else"}
    await check_start(other.identity, tmp_path, VERSION, NOW)


@pytest.mark.parametrize(
    ("change", "match"),
    [
        ({"cluster_id": "cluster_9", "cluster_name": "other"}, "is node 1 of another cluster \\('other'\\)"),
        ({"removed": [2]}, "node 2 was removed from the cluster 'test'"),
        ({"version": "0.5.0"}, r"this node runs Blixard 0\.3\.0 and node 1 runs 0\.5\.0"),
    ],
)
async def test_a_node_that_must_not_run_says_why(
    other: Other, tmp_path: Path, change: dict[str, object], match: str
) -> None:
    other.greet(**change)
    with pytest.raises(Conflict, match=match) as refused:
        await check_start(other.identity, tmp_path, VERSION, NOW)
    assert refused.value.hint


async def test_a_copy_of_a_node_that_runs_is_no_second_one(other: Other, tmp_path: Path) -> None:
    other.answer = {"state": "Follower", "last_log_index": 5, "last_applied": {"index": 5}}
    identity = make_identity(2, nodes=3)
    first, own, third = identity.nodes
    own = msgspec.structs.replace(own, api=f"127.0.0.1:{other.server.server_address[1]}")
    with pytest.raises(Conflict, match="node 2 is already running"):
        await check_start(msgspec.structs.replace(identity, nodes=(first, own, third)), tmp_path, VERSION, NOW)


async def test_clocks_far_apart_are_told_and_hinder_nothing(
    caplog: pytest.LogCaptureFixture, other: Other, tmp_path: Path
) -> None:
    other.greet(now=NOW + dt.timedelta(days=1))
    await check_start(other.identity, tmp_path, VERSION, NOW)
    logs = [record.msg.fields for record in caplog.records]
    assert [(entry["node"], entry["seconds"]) for entry in logs] == [(1, 86400.0)]


async def test_the_only_node_does_not_begin_anew_when_its_store_is_gone(tmp_path: Path) -> None:
    with pytest.raises(StoreUnavailable, match="the store of node 1 is missing") as refused:
        await check_start(make_identity(), tmp_path, VERSION, NOW)
    assert isinstance(refused.value, BlixardError)
    (tmp_path / "store").mkdir()
    await check_start(make_identity(), tmp_path, VERSION, NOW)
