"""What the commands that work directly on a data directory print."""

import pytest

from tests.migrated_store import prepare_data_dir


@pytest.fixture
def data_dir(here, monkeypatch):
    prepare_data_dir(here / "data")
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(here / "data"))
    return here / "data"


@pytest.mark.parametrize("command", ["backup saved", "verify", "compact"])
@pytest.mark.parametrize("options", [(), ("--data-dir", "data")])
def test_configured_server_is_not_silently_ignored(shell, data_dir, monkeypatch, port, command, options):
    monkeypatch.setenv("BLIXARD_SERVER", f"http://127.0.0.1:{port}")
    result = shell.run(*options, *command.split())
    assert result.code == 0
    assert ("server.url is set" in result.err) == (not options)
    assert options or str(data_dir) in result.err
