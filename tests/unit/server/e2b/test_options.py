"""Options of E2B that have no effect here."""

from unittest import mock

from blixard.server.e2b import options


def test_each_ignored_option_is_logged_once_and_without_its_value(monkeypatch):
    log = mock.Mock()
    monkeypatch.setattr(options, "_log", log)
    options.warn_once.cache_clear()
    network = {"egressProxy": {"password": "secret"}, "rules": {"a": []}, "dnsServers": ["a"], "httpsPorts": []}
    for _ in range(2):
        options.check_network(network, has_hosts=False)
        options.check_user(mock.Mock(query={"username": "root"}))
    logged = [call.kwargs["option"] for call in log.warning.call_args_list]
    assert logged == ["network.egressProxy", "network.rules", "network.dnsServers", "user=root"]
    assert "secret" not in str(log.mock_calls)
