"""Token files, declared tokens and the permissions of mounted secrets."""

import pytest

from blixard.config import AppConfig
from blixard.config.private_paths import find_private_paths
from blixard.config.settings import Settings
from blixard.core.services.teams.declared_tokens import read_declared_tokens
from blixard.core.services.teams.tokens import new_secret
from blixard.core.storage.sealing import KeySource, create_key_file
from blixard.errors import ConfigError
from blixard.execution.worker.app_worker import make_app_environment


@pytest.mark.parametrize(
    ("changes", "content", "message"),
    [
        ({}, "blx_hunter2", "at least 43"),
        ({}, "blx_hunter2" * 5 + "\nX-Header: 1", "does not contain a token"),
        ({"file": "/missing"}, "", "cannot be read"),
        ({"role": "root"}, "", "role"),
        ({"secret": "x"}, "", "unknown field"),
        ({"name": "first"}, "", "duplicate name"),
        ({"namespace": "*"}, "", "only have the worker scope"),
        ({"namespace": "a b"}, "", "namespace"),
        ({}, "blx_" + "a" * 43, "same secret"),
    ],
)
def test_invalid_declarations(tmp_path, changes, content, message):
    (tmp_path / "first").write_text("blx_" + "a" * 43)
    (tmp_path / "second").write_text(content)
    first, second = ({"name": name, "role": "viewer", "file": f"{tmp_path}/{name}"} for name in ("first", "second"))
    overrides = {"server.declared_tokens": [first, second | changes]}
    with pytest.raises(ConfigError, match=message) as raised:
        read_declared_tokens(AppConfig.load_with_layers(overrides).settings.server.declared_tokens, 0)
    assert "hunter2" not in str(raised.value)


def test_a_cloned_repository_cannot_send_a_token_file(tmp_path):
    (tmp_path / "token").write_text(new_secret())
    (tmp_path / "blixard.toml").write_text(f'[server]\nurl = "https://a.example"\ntoken_file = "{tmp_path}/token"')
    with pytest.raises(ConfigError, match="refusing to use"):
        AppConfig.load_with_layers(environment={}, directory=tmp_path).check_token()
    AppConfig.load_with_layers(environment={"BLIXARD_SERVER": "https://a.example"}, directory=tmp_path).check_token()


def test_secret_files_are_hidden_from_sandboxes(tmp_path):
    (tmp_path / "..data").symlink_to("..2026")
    settings = Settings(
        server={"token_file": tmp_path / "a", "declared_tokens": [{"name": "b", "role": "owner", "file": "/t/b"}]},
        cluster={"peers": "a,b,c", "address": "a", "ca_certificate": "/t/crt", "ca_key": "/t/key"},
    )
    assert {str(tmp_path), "/t/b", "/t/key"} <= set(find_private_paths(settings, {}))


@pytest.mark.parametrize(("is_own", "mode", "after"), [(True, 0o660, 0o600), (False, 0o440, 0o440)])
def test_key_files_with_group_access(tmp_path, is_own, mode, after):
    create_key_file(path := tmp_path / "key")
    path.chmod(mode)
    KeySource(path, may_create=is_own).ring()
    assert path.stat().st_mode & 0o777 == after
    path.chmod(mode | 0o004)
    with pytest.raises(ConfigError, match="readable by other users"):
        KeySource(path, may_create=is_own).ring()


def test_an_installed_app_gets_its_workers_token_file(tmp_path):
    settings = AppConfig.load_with_layers({"server.token_file": f"{tmp_path}/token"}).settings
    assert make_app_environment(settings)["BLIXARD_SERVER__TOKEN_FILE"] == f"{tmp_path}/token"
