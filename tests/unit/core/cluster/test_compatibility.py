"""Versions and clocks, and addresses before anything is changed."""

from __future__ import annotations

import socket

import pytest

from blixard.core.cluster.addresses import check_ports_free, is_loopback
from blixard.core.cluster.compatibility import are_compatible, check_compatible
from blixard.errors import ConfigError, Conflict
from tests.cluster.addresses import pick_host


@pytest.mark.parametrize(
    ("one", "two", "may"),
    [
        ("0.1.0", "0.1.0", True),
        ("0.1.0", "0.1.7", True),
        ("0.1.0", "0.2.0", True),
        ("0.3.0", "0.1.0", False),
        ("1.0.0", "0.9.0", False),
        ("1.2.0", "1.3.1", True),
        ("dev", "dev", True),
        ("dev", "0.1.0", False),
        ("1", "1.0", False),
    ],
)
def test_which_versions_run_side_by_side_during_an_upgrade(one: str, two: str, may: bool) -> None:
    assert are_compatible(one, two) is are_compatible(two, one) is may
    if not may:
        with pytest.raises(Conflict, match="more than one release apart"):
            check_compatible(one, two, 3)


def test_a_port_that_is_taken_and_an_address_of_another_machine_are_said() -> None:
    with socket.socket() as taken:
        taken.bind((pick_host(), 0))
        taken.listen()
        host, port = taken.getsockname()
        with pytest.raises(ConfigError, match=f"port {port} is already in use on {host}"):
            check_ports_free(host, [port])
    check_ports_free(host, [port])
    with pytest.raises(ConfigError, match="cannot listen on"):
        check_ports_free("192.0.2.200", [port])


@pytest.mark.parametrize(
    ("host", "expected"), [("127.3.2.1", True), ("localhost", True), ("10.0.0.1", False), ("a.example", False)]
)
def test_loopback(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected


def test_a_refused_node_gets_the_upgrade_path() -> None:
    with pytest.raises(Conflict, match="more than one release apart") as caught:
        check_compatible("0.11.0", "0.9.0", 3)
    assert "each minor version in turn, or stop all nodes" in caught.value.hint
