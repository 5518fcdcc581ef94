"""Options of E2B that cannot be applied here."""

from unittest import mock

import pytest

from blixard.errors import NotSupportedHere
from blixard.server.e2b import options


@pytest.mark.parametrize("name", ["egressProxy", "rules", "dnsServers"])
def test_an_option_for_outgoing_traffic_is_refused_if_there_is_any(name):
    network = {name: {"password": "secret"}}
    options.check_network(network, has_hosts=False)
    with pytest.raises(NotSupportedHere, match=f"network.{name} is not supported") as caught:
        options.check_network(network, has_hosts=True)
    assert "secret" not in str(caught.value)


def test_https_ports_are_refused():
    options.check_network({"httpsPorts": []}, has_hosts=False)
    with pytest.raises(NotSupportedHere, match="plain HTTP"):
        options.check_network({"httpsPorts": [443]}, has_hosts=False)


def test_another_name_for_the_only_user_is_logged_once(monkeypatch):
    log = mock.Mock()
    monkeypatch.setattr(options, "_log", log)
    options.warn_once.cache_clear()
    for _ in range(2):
        options.check_user(mock.Mock(query={"username": "root"}))
    assert [call.kwargs["option"] for call in log.warning.call_args_list] == ["user=root"]
