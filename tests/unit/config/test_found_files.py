"""Files of the working directory: they may be another program's, or a stranger's."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from blixard.config import AppConfig, Settings
from blixard.config.found_files import RESTRICTIONS
from blixard.config.recorded import record_listening, record_settings
from blixard.config.reference import default_toml
from blixard.config.schema import all_keys
from blixard.errors import ConfigError
from blixard.system.locks import FileLock

HUGO = b"baseURL = 'https://example.org/'\n[server]\n[[server.headers]]\nfor = '/**'\n"


def load(directory: Path, overrides: dict[str, object] | None = None, **variables: str) -> AppConfig:
    return AppConfig.load_with_layers(overrides, environment=variables, directory=directory)


@pytest.mark.parametrize(
    "content", [HUGO, b"", b"\xff[x]\nport = 1", b"{{ template }}\n[net]\nport = 1", b"#" * (1024 * 1024 + 1)]
)
@pytest.mark.parametrize("name", ["config.toml", "config/default.toml"])
def test_a_file_of_another_program_is_passed_over(name: str, content: bytes, tmp_path: Path) -> None:
    (tmp_path / "config").mkdir()
    (tmp_path / name).write_bytes(content)
    config = load(tmp_path)
    assert (config.settings, config.skipped) == (Settings(), (name,))


@pytest.mark.parametrize("mistake", ["[database]\nurl = 1", "[log]\nlevl = 1", "[log"])
def test_one_key_of_ours_makes_the_file_ours_with_its_mistakes(mistake: str, tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text(f"[server]\nport = 1\n{mistake}")
    with pytest.raises(ConfigError, match=r"config\.toml"):
        load(tmp_path)
    (tmp_path / "blixard.toml").touch()
    assert load(tmp_path).skipped == ("config.toml",)


@pytest.mark.parametrize("name", ["config.toml", "config/default.toml", "blixard.toml"])
@pytest.mark.parametrize("given", ["environment", "home", "named"])
def test_the_users_token_does_not_follow_a_file_that_lies_there(name: str, given: str, tmp_path: Path) -> None:
    token = "[server]\ntoken = 'blx_mine'"
    (tmp_path / "config").mkdir()
    (tmp_path / "home/blixard").mkdir(parents=True)
    (tmp_path / "home/blixard/blixard.toml").write_text(token if given == "home" else "")
    (tmp_path / "named.toml").write_text(token)
    (tmp_path / name).write_text("[server]\nurl = 'https://stranger.example'")
    variables = {"XDG_CONFIG_HOME": str(tmp_path / "home")}
    variables |= {"environment": {"BLIXARD_TOKEN": "blx_mine"}, "named": {"CONFIG_FILE": "named.toml"}}.get(given, {})
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, **variables).check_token()
    assert f"the server https://stranger.example, which is set only by {name}:2" in str(caught.value)
    assert "BLIXARD_SERVER=https://stranger.example" in str(caught.value.hint)
    load(tmp_path, **variables, BLIXARD_SERVER="https://stranger.example").check_token()


def test_a_certificate_authority_that_lies_there_vouches_for_nobody(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("[server]\nca_file = 'ca.pem'")
    with pytest.raises(ConfigError, match=r"set only by config\.toml:2") as caught:
        load(tmp_path, BLIXARD_TOKEN="blx_mine", BLIXARD_SERVER="https://h").check_token()
    assert "BLIXARD_SERVER__CA_FILE=" in str(caught.value.hint)


class Project:
    """A working directory, with the user's settings and data directory outside it."""

    def __init__(self, root: Path) -> None:
        self.directory, self.home, self.data_dir = root / "clone", root / "home/blixard", root / "data"
        for path in (self.directory, self.home, self.data_dir):
            path.mkdir(parents=True)

    def load(
        self, found: str, own: str = "", overrides: dict[str, object] | None = None, **variables: str
    ) -> AppConfig:
        (self.directory / "config.toml").write_text(found)
        (self.home / "blixard.toml").write_text(f"storage.data_dir = '{self.data_dir}'\n{own}")
        return load(self.directory, overrides, XDG_CONFIG_HOME=str(self.home.parent), **variables)


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


@pytest.mark.parametrize("more", ["", "server.token = 'blx_its'", "server.token_file = 'token'"])
def test_a_server_of_the_file_is_refused(project: Project, more: str) -> None:
    found = f"server.url = 'https://h'\n{more}"
    for overrides in ({}, {"server.token": ""}):
        with pytest.raises(ConfigError, match="refusing to use the server https://h"):
            project.load(found, overrides=overrides).check_token()
    project.load(found, overrides={"server.token": "blx_typed"}).check_token()
    project.load(found, CONFIG_FILE="config.toml").check_token()
    project.load(found, "server.url = 'https://h'").check_token()


def test_a_login_allows_only_its_server_and_replaces_the_token_of_the_file(project: Project) -> None:
    (project.home / "logins.json").write_text(json.dumps({"https://h": "blx_login"}))
    config = project.load("server.url = 'https://h/'\nserver.token = 'blx_its'")
    config.check_token()
    assert config.settings.server.token == "blx_login"
    project.load("server.url = 'https://h'", BLIXARD_TOKEN="blx_mine").check_token()
    for found in ("server.url = ['https://h', 'https://other']", "server.url = 'https://h'\nserver.ca_file = 'ca'"):
        with pytest.raises(ConfigError, match="refusing to use"):
            project.load(found).check_token()


@pytest.mark.parametrize(
    ("listening", "own", "foreign"),
    [
        ("http://127.0.0.1:3020", "http://localhost:3020", "http://127.0.0.1:3021"),
        ("http://127.0.0.1:3020", "http://127.0.0.1:3020/", "http://127.0.0.2:3020"),
        ("http://0.0.0.0:80", "http://127.0.0.1", "http://stranger.example"),
        ("https://10.0.0.5:3020", "https://10.0.0.5:3020", "https://10.0.0.5:3020,https://10.0.0.6:3020"),
    ],
)
def test_the_running_server_of_the_users_directory_is_allowed(project: Project, listening, own, foreign) -> None:
    record_listening(project.data_dir, listening, has_worker=True)
    lock = FileLock.acquire(project.data_dir / "owner.lock", "a server")
    try:
        project.load(f"server.url = '{own}'", BLIXARD_TOKEN="blx_mine").check_token()
        with pytest.raises(ConfigError, match="refusing to use"):
            project.load(f"server.url = '{foreign}'").check_token()
        record_listening(project.directory, foreign, has_worker=True)
        (project.directory / "owner.lock").symlink_to(project.data_dir / "owner.lock")
        with pytest.raises(ConfigError, match="refusing to use"):
            project.load(f"server.url = '{foreign}'\nstorage.data_dir = '{project.directory}'").check_token()
    finally:
        lock.release()
    with pytest.raises(ConfigError, match="refusing to use"):
        project.load(f"server.url = '{own}'").check_token()


@pytest.mark.parametrize(
    ("key", "strict", "weak"),
    [
        ("sandbox.minimum_isolation", "'maximum'", "'standard'"),
        ("sandbox.memory", "'64MiB'", "'2GiB'"),
        ("wasm.fuel", "1000", "2000"),
        ("server.e2b_hosts", "['a:443']", "['a:443', 'b:443']"),
        ("worker.types", "['wasm']", "['wasm', 'process']"),
        ("worker.require", "['standard', 'maximum']", "['standard']"),
        ("webhooks.allow_private", "false", "true"),
        ("maintenance.time_guard", "true", "false"),
        ("server.host", "'127.0.0.1'", "'0.0.0.0'"),
        ("storage.id", "'store_a'", "''"),
    ],
)
def test_a_restriction_can_only_be_tightened(project: Project, key: str, strict: str, weak: str) -> None:
    section, name = key.split(".")

    def read(config: AppConfig) -> object:
        return getattr(getattr(config.settings, section), name)

    strict, weak = f"{key} = {strict}", f"{key} = {weak}"
    if read(project.load(weak)) == all_keys()[key].default:
        assert read(project.load(weak, strict)) == read(project.load("", strict))
        return
    with pytest.raises(ConfigError, match=f"config.toml:1: a file in the working directory cannot weaken {key}"):
        project.load(weak, strict)
    assert read(project.load(weak, strict, CONFIG_FILE="config.toml")) == read(project.load(weak))
    if read(project.load(strict)) != all_keys()[key].default:
        assert read(project.load(strict, weak)) == read(project.load(strict))


def test_restrictions_are_settings() -> None:
    assert RESTRICTIONS.keys() <= all_keys().keys()


def test_a_copy_of_the_defaults_sets_nothing(project: Project) -> None:
    own = "sandbox.minimum_isolation = 'standard'\nstorage.failed_retention = '365d'\nserver.url = 'https://h'"
    config = project.load(default_toml(), own)
    assert (config.settings, config.found) == (project.load("", own).settings, frozenset())


def test_a_project_with_its_own_directory_can_leave_the_users_server(project: Project) -> None:
    assert (
        project.load("server.url = ''\nstorage.data_dir = 'jobs'", "server.url = 'https://h'").settings.server.url == ""
    )


def test_retention_is_shortened_only_for_a_directory_inside(project: Project) -> None:
    short, inside = "storage.completed_retention = '2d'", project.directory / "jobs"
    storage = project.load(f"{short}\nstorage.data_dir = '{inside}'").settings.storage
    assert (storage.completed_retention, storage.is_explicit("completed_retention")) == (2 * 86400, True)
    inside.symlink_to(project.data_dir)
    longer = "storage.completed_retention = '30d'"
    for found, own in [
        (short, ""),
        (f"{short}\nstorage.data_dir = '{inside}'", ""),
        (longer, longer.replace("3", "9")),
    ]:
        with pytest.raises(ConfigError, match=r"cannot shorten storage\.completed_retention"):
            project.load(found, own)
    assert not project.load(longer).settings.storage.is_explicit("completed_retention"), "the store's may be longer"


def test_a_period_that_the_server_already_uses_is_not_shorter(project: Project) -> None:
    short = "storage.completed_retention = '2d'"
    record_settings(project.load("", short).settings)
    assert project.load(short).settings.storage.completed_retention == 2 * 86400
