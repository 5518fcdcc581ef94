from __future__ import annotations

import itertools
import json
import os
import pickle
import subprocess
import sys
from pathlib import Path

import platformdirs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from blixard.config import AppConfig, describe_sources
from blixard.config.schema import MASK, all_keys
from blixard.config.settings import ServerSettings, Settings
from blixard.errors import ConfigError
from tests.unit.config.samples import SAMPLES, TOGETHER

NOBODY = 65534
LAYERS = (
    "home/blixard/blixard.toml", "config/default.toml", "config.toml", "blixard.toml",
    "other/named.toml", "environment", "command line",
)  # fmt: skip


def load(directory: Path, **variables: str) -> AppConfig:
    return AppConfig.load_with_layers(environment=variables, directory=directory)


def load_overridden(directory: Path, overrides: dict[str, object], **variables: str) -> AppConfig:
    return AppConfig.load_with_layers(overrides, environment=variables, directory=directory)


def value_of(config: AppConfig, key: str) -> object:
    section, name = key.split(".")
    return getattr(getattr(config.settings, section), name)


def source_of(config: AppConfig, key: str) -> str:
    return next(source.source for source in config.sources() if source.key == key)


def assign(key: str, toml: str) -> str:
    section, name = key.split(".")
    return f"[{section}]\n{name} = {toml}\n"


def complaint(directory: Path, text: str, **variables: str) -> str:
    (directory / "blixard.toml").write_text(text)
    with pytest.raises(ConfigError) as caught:
        load(directory, **variables)
    assert caught.value.hint
    return str(caught.value)


def test_the_samples_cover_every_setting() -> None:
    assert list(SAMPLES) == list(all_keys())


@pytest.mark.parametrize("key", SAMPLES)
def test_every_key_can_be_set_in_a_file(key: str, tmp_path: Path) -> None:
    toml, _, expected = SAMPLES[key]
    text = assign(key, toml)
    for other in TOGETHER.get(key, ()):
        text += f"{other.split('.')[1]} = {SAMPLES[other][0]}\n"
    (tmp_path / "config.toml").write_text(text)
    config = load(tmp_path, CONFIG_FILE="config.toml")
    assert value_of(config, key) == expected != all_keys()[key].default
    assert source_of(config, key) == "config.toml:2"


@pytest.mark.parametrize("key", SAMPLES)
def test_every_key_can_be_set_by_a_variable(key: str, tmp_path: Path) -> None:
    names = [key, *TOGETHER.get(key, ())]
    config = load(tmp_path, **{all_keys()[name].variable: SAMPLES[name][1] for name in names})
    assert value_of(config, key) == SAMPLES[key][2]
    assert source_of(config, key) == all_keys()[key].variable


@pytest.mark.parametrize("key", SAMPLES)
def test_what_is_shown_of_a_setting_sets_it_again(key: str, tmp_path: Path) -> None:
    setting, expected = all_keys()[key], SAMPLES[key][2]
    if setting.secret:
        assert setting.show(expected) == f'"{MASK}"'
    else:
        (tmp_path / "config.toml").write_text(assign(key, setting.show(expected)))
        names = {other: SAMPLES[other][2] for other in TOGETHER.get(key, ())}
        assert value_of(load_overridden(tmp_path, dict(names), CONFIG_FILE="config.toml"), key) == expected


@pytest.mark.parametrize("service", ["BLIXARD", "BLIXARD_SERVER", "BLIXARD_WORKER", "BLIXARD__A"])
def test_service_links_are_ignored(service, tmp_path):
    links = {"SERVICE_HOST": "10.0.0.1", "SERVICE_PORT": "80", "SERVICE_PORT_HTTP": "80", "PORT_80_TCP_PORT": "80"}
    links |= {"PORT": "tcp://10.0.0.1:80", "PORT_80_TCP": "tcp://10.0.0.1:80", "PORT_80_TCP_ADDR": "10.0.0.1"}
    config = load(tmp_path, **{f"{service}_{name}": value for name, value in links.items()})
    assert config.settings == Settings()
    assert "BLIXARD_SERVER__PORT" in complaint(tmp_path, "", BLIXARD_SERVER_PORT="80")


@pytest.mark.parametrize(
    ("variable", "real"),
    [("BLIXARD_DATA_DIR", "BLIXARD_STORAGE__DATA_DIR"), ("BLIXARD_DISK", "BLIXARD_SANDBOX__DISK")],
)
def test_a_variable_without_its_section_is_refused(variable, real, tmp_path):
    assert f"{variable}: there is no such setting; use {real}" in complaint(tmp_path, "", **{variable: "value"})


def test_the_error_names_every_section_with_the_key(tmp_path):
    error = complaint(tmp_path, "", BLIXARD_MEMORY="1G")
    assert "use BLIXARD_WORKER__MEMORY or BLIXARD_SANDBOX__MEMORY or BLIXARD_VM__MEMORY" in error


def test_a_variable_of_a_script_is_accepted(tmp_path):
    overrides = {"storage.data_dir": "/srv/jobs"}
    config = load_overridden(tmp_path, overrides, BLIXARD_DATA_DIR="/srv/jobs", BLIXARD_VERSION="1")
    assert config.settings.storage.data_dir == Path("/srv/jobs")
    with pytest.raises(ConfigError, match="BLIXARD_DATA_DIR"):
        load_overridden(tmp_path, overrides, BLIXARD_DATA_DIR="/srv/other")


@pytest.mark.parametrize("name", ["completed", "failed", "events", "audit"])
@pytest.mark.parametrize(
    ("toml", "advice"), [("7", "7d or 7s"), ("'7'", "7d or 7s"), ("0.5", "0.5d or 0.5s"), ("'1M'", "30d or 1m")]
)
def test_a_retention_period_needs_a_unit(name, toml, advice, tmp_path):
    assert f"write {advice}" in complaint(tmp_path, f"[storage]\n{name}_retention = {toml}")
    variable = {f"BLIXARD_STORAGE__{name.upper()}_RETENTION": "86400"}
    assert "86400 has no unit; write 86400s" in complaint(tmp_path, "", **variable)


@pytest.mark.parametrize(("text", "seconds"), [("0", 0), ("1m", 60), ("7 days", 7 * 86400)])
def test_a_clear_retention_period_is_accepted(text, seconds, tmp_path):
    config = load(tmp_path, BLIXARD_STORAGE__FAILED_RETENTION=text, BLIXARD_SERVER__PATIENCE="7")
    assert (config.settings.storage.failed_retention, config.settings.server.patience) == (seconds, 7)


def test_shutdown_grace_allows_a_week(tmp_path):
    assert load(tmp_path, BLIXARD_SERVER__SHUTDOWN_GRACE="7d").settings.server.shutdown_grace == 7 * 86400
    assert "7d" in complaint(tmp_path, "", BLIXARD_SERVER__SHUTDOWN_GRACE="8d")


def test_without_any_layer_the_built_in_defaults_hold(tmp_path: Path) -> None:
    config = load(tmp_path)
    assert config.settings == Settings()
    assert {source.source for source in describe_sources(config)} == {"built-in"}
    assert config.settings.storage.data_dir.is_absolute()


@settings(max_examples=60, deadline=None)
@given(
    st.dictionaries(
        st.sampled_from(["server.port", "maintenance.batch", "worker.slots"]), st.sets(st.sampled_from(LAYERS))
    )
)
def test_layers_merge_key_by_key_and_the_strongest_wins(
    tmp_path_factory: pytest.TempPathFactory, placed: dict[str, set[str]]
) -> None:
    directory = tmp_path_factory.mktemp("layers")
    numbers = {(key, layer): n for n, (key, layer) in enumerate(itertools.product(placed, LAYERS), 10)}
    for name in LAYERS[:5]:
        text = "".join(assign(key, str(numbers[key, name])) for key, layers in placed.items() if name in layers)
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    variables = {
        all_keys()[key].variable: str(numbers[key, "environment"]) for key in placed if "environment" in placed[key]
    }
    overrides: dict[str, object] = {k: numbers[k, "command line"] for k in placed if "command line" in placed[k]}
    variables["XDG_CONFIG_HOME"] = str(directory / "home")
    config = load_overridden(directory, overrides, CONFIG_FILE="other/named.toml", **variables)
    for key, layers in placed.items():
        strongest = max(layers, key=LAYERS.index, default=None)
        expected = numbers[key, strongest] if strongest else all_keys()[key].default
        shown = {None: "built-in", "environment": all_keys()[key].variable}.get(strongest, strongest)
        assert value_of(config, key) == expected
        assert source_of(config, key).split(":")[0] == shown


def test_a_missing_config_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"CONFIG_FILE points to .*nowhere\.toml, which does not exist"):
        load(tmp_path, CONFIG_FILE="nowhere.toml")


def test_an_empty_config_file_variable_names_no_file(tmp_path: Path) -> None:
    assert load(tmp_path, CONFIG_FILE="").settings == Settings()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[server]\n\nprot = 1", "blixard.toml:3: there is no key 'prot' in [server]; did you mean 'port'?"),
        ("[sever]\nport = 1", "blixard.toml:1: there is no section 'sever'; did you mean 'server'?"),
        ("port = 1", "blixard.toml:1: there is no section 'port'; did you mean the key 'port' in [server]?"),
        ("# x\nserver = 1", "blixard.toml:2: 'server' is a section; put its keys under a [server] header"),
        ("[qqq]", "sections are server, storage, worker"),
        ("[log]\nqqq = 1", "there is no key 'qqq' in [log]; valid keys are level, format"),
        ("[server]\nport = 70000", "blixard.toml:2: server.port: 70000 is out of range; expected 0 to 65535"),
        ("[server]\nport = true", "blixard.toml:2: server.port: True is not a whole number"),
        ("[server]\nport = 1.5", "blixard.toml:2: server.port: 1.5 is not a whole number"),
        ("[server]\nurl = 'example.org'", "does not start with http:// or https://"),
        ("[log]\nlevel = 'wran'", "blixard.toml:2: log.level: 'wran' is not one of debug, info, warning, error"),
        (
            "[worker]\ntypes = ['wasn']",
            "'wasn' is not one of process, wasm, microvm, firecracker; did you mean 'wasm'?",
        ),
        ("[worker]\nqueues = ['a', 'a']", "contains a duplicate"),
        ("[worker.labels]\nzone = 3", "blixard.toml:1: worker.labels: the label 'zone' must have a string value"),
        ("[storage]\ncompleted_retention = '7w'", "unknown unit 'w' in '7w'"),
        ("[storage]\ndata_dir = ''", "blixard.toml:2: storage.data_dir: is empty; expected a path"),
        ("[leases]\nduration = '10ms'", "'10ms' is out of range; expected 1s to 1h"),
        ("[server]\ntls_key = 'k'", "blixard.toml:2: server.tls_certificate and server.tls_key must be set together"),
        ("[server\n", "blixard.toml is not valid TOML:"),
    ],
)
def test_a_mistake_in_a_file_names_its_line_and_the_way_out(text: str, message: str, tmp_path: Path) -> None:
    assert message in complaint(tmp_path, text)


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("BLIXARD_SERVER__PROT", "1", "there is no such setting; did you mean 'BLIXARD_SERVER__PORT'?"),
        (
            "BLIXARD_WORKER__CONCURRENCY",
            "2",
            "there is no such setting; valid names after BLIXARD_WORKER__ are SLOTS, TYPES",
        ),
        ("BLIXARD_SERVER_PORT", "1", "there is no such setting; did you mean 'BLIXARD_SERVER__PORT'?"),
        ("BLIXARD_TOKNE", "x", "there is no such setting; did you mean 'BLIXARD_TOKEN'?"),
        ("BLIXARD_QQ__ZZZZZZZZ", "1", "there is no such setting; unset it and run `blixard config show`"),
        ("BLIXARD_SERVER__PORT", "", "server.port: '' is not a whole number"),
        ("BLIXARD_SERVER__PORT", "3o20", "server.port: '3o20' is not a whole number"),
        ("BLIXARD_WORKER__LABELS", "zone", "is not a table of labels"),
        ("BLIXARD_WORKER__CPUS", "nan", "'nan' is not a number"),
        ("BLIXARD_SANDBOX__MEMORY", "1GX", "unknown unit 'GX' in '1GX'"),
        ("BLIXARD_SERVER", "localhost:3020", "server.url: 'localhost:3020' does not start with http:// or https://"),
    ],
)
def test_a_mistake_in_a_variable_names_it_and_the_way_out(
    variable: str, value: str, message: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, **{variable: value})
    assert str(caught.value).startswith(f"{variable}: ")
    assert message in str(caught.value)


def test_all_mistakes_are_listed_at_once(tmp_path: Path) -> None:
    text = complaint(tmp_path, "[server]\nport = -1\nhots = 'x'\n", BLIXARD_LOG__LEVEL="loud")
    assert text.startswith("3 settings are invalid:\n")
    assert "blixard.toml:2" in text
    assert "blixard.toml:3" in text
    assert "BLIXARD_LOG__LEVEL" in text


def test_a_wrong_option_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"command line: server\.port: 99999 is out of range"):
        load_overridden(tmp_path, {"server.port": 99999})
    with pytest.raises(
        ConfigError, match=r"command line: there is no setting 'server\.prot'; did you mean 'server\.port'\?"
    ):
        load_overridden(tmp_path, {"server.prot": 1})


def test_an_option_that_is_not_given_overrides_nothing(tmp_path: Path) -> None:
    config = load_overridden(tmp_path, {"server.port": None}, BLIXARD_SERVER__PORT="1")
    assert config.settings.server.port == 1


def test_short_forms_set_server_and_token(tmp_path: Path) -> None:
    config = load(tmp_path, BLIXARD_SERVER="http://h:1", BLIXARD_TOKEN="blx_1")
    assert (config.settings.server.url, config.settings.server.token) == ("http://h:1", "blx_1")
    assert source_of(config, "server.url") == "BLIXARD_SERVER"


@pytest.mark.parametrize("given", ["http://h:1, http://h:2,", ["http://h:1", "http://h:2"]])
def test_several_servers_are_a_list_or_stand_between_commas(tmp_path: Path, given: object) -> None:
    assert load_overridden(tmp_path, {"server.url": given}).settings.server.url == "http://h:1,http://h:2"


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("http://h:1,h:2", "'h:2' does not start with http:// or https://"),
        (["http://h:1", "http://h:1"], "contains a duplicate URL"),
        ([1], "not a URL or a list of URLs"),
        ([f"http://h:{port}" for port in range(1, 66)], "more than 64 entries"),
    ],
)
def test_servers_that_cannot_be_meant_are_refused(tmp_path: Path, given: object, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        load_overridden(tmp_path, {"server.url": given})


def test_two_variables_for_one_setting_must_agree(tmp_path: Path) -> None:
    load(tmp_path, BLIXARD_SERVER="http://h:1", BLIXARD_SERVER__URL="http://h:1")
    with pytest.raises(ConfigError, match=r"BLIXARD_SERVER and BLIXARD_SERVER__URL set server\.url"):
        load(tmp_path, BLIXARD_SERVER="http://h:1", BLIXARD_SERVER__URL="http://h:2")


@pytest.mark.parametrize(
    "name",
    ["BLIXARD_JOB_ID", "BLIXARD_ATTEMPT", "BLIXARD_CACHE", "BLIXARD_DEBUG", "BLIXARD_DEPLOYED_BY"],
)
def test_variables_that_are_not_settings_are_left_alone(name: str, tmp_path: Path) -> None:
    assert load(tmp_path, **{name: "x"}).settings == Settings()


def test_a_job_of_default_leaves_the_namespace_to_the_token(tmp_path: Path) -> None:
    assert load(tmp_path, BLIXARD_NAMESPACE="default").settings.server.namespace == ""
    assert load(tmp_path, BLIXARD_NAMESPACE="data").settings.server.namespace == "data"


def test_a_secret_is_shown_neither_in_lists_nor_in_errors(tmp_path: Path) -> None:
    config = load(tmp_path, BLIXARD_TOKEN="blx_hush")
    assert "blx_hush" not in repr(config.settings) + str(config.settings) + repr(config.sources())
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, BLIXARD_TOKEN="blx_\thush")
    assert "hush" not in str(caught.value)


def test_paths_are_absolute_and_know_the_home_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/somebody")
    config = load(tmp_path, BLIXARD_STORAGE__DATA_DIR="~/x/../y")
    assert config.settings.storage.data_dir == Path("/home/somebody/y")


@pytest.mark.parametrize("content", [b"\xff\xfe", b"#" * (1024 * 1024 + 1)])
def test_a_file_that_is_not_a_configuration_is_refused(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "blixard.toml").write_bytes(content)
    with pytest.raises(ConfigError, match=r"blixard\.toml is (not UTF-8|larger than)"):
        load(tmp_path)


def test_a_byte_order_mark_is_passed_over(tmp_path: Path) -> None:
    (tmp_path / "blixard.toml").write_text("[server]\nport = 7001\n", encoding="utf-8-sig")
    assert load(tmp_path).settings.server.port == 7001


def test_a_directory_in_the_place_of_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "blixard.toml").mkdir()
    with pytest.raises(ConfigError, match=r"blixard\.toml cannot be read"):
        load(tmp_path)


def test_a_file_as_large_as_allowed_is_read(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("[server]\nport = 1\n".ljust(1024 * 1024, "#"))
    assert load(tmp_path).settings.server.port == 1


def test_the_default_data_directory_is_that_of_the_platform(monkeypatch: pytest.MonkeyPatch) -> None:
    for value in ("", " ", "/srv/data", None):
        if value is None:
            monkeypatch.delenv("XDG_DATA_HOME")
        else:
            monkeypatch.setenv("XDG_DATA_HOME", value)
        assert str(Settings().storage.data_dir) == platformdirs.user_data_dir("blixard", appauthor=False)


def test_a_user_without_a_home_needs_one_only_where_it_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a container that runs as a number which it does not know."""
    monkeypatch.delenv("HOME")
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.setattr("pwd.getpwuid", lambda number: {}[number])
    assert load(tmp_path).settings.storage.data_dir == Path("/.local/share/blixard")
    with pytest.raises(ConfigError, match="'~/x' refers to an unknown home directory"):
        load(tmp_path, BLIXARD_STORAGE__DATA_DIR="~/x")
    with pytest.raises(ConfigError, match=r"CONFIG_FILE points to .*, which does not exist"):
        load(tmp_path, CONFIG_FILE="~/x")


def test_settings_made_in_a_program_are_checked_too() -> None:
    with pytest.raises(ValueError, match=r"^port: 70000 is out of range; expected 0 to 65535; there: there is no such"):
        ServerSettings(port=70000, there=1)  # type: ignore[call-arg]  # that is the mistake
    with pytest.raises(ValueError, match=r"^server\.port: 70000 is out of range"):
        Settings.model_validate({"server": {"port": 70000}})
    with pytest.raises(ValueError, match=r"^server: 1 is not a table"):
        Settings.model_validate({"server": 1})


def test_settings_go_to_another_process_and_come_back_the_same(tmp_path: Path) -> None:
    given = {key: SAMPLES[key][1] for key in SAMPLES}
    settings = load_overridden(tmp_path, dict(given)).settings
    assert settings != Settings()
    assert Settings.model_validate(json.loads(settings.model_dump_json(exclude_none=True))) == settings
    assert pickle.loads(pickle.dumps(settings)) == settings


def test_nobody_shares_a_table_of_the_defaults() -> None:
    Settings().worker.labels["zone"] = "a"
    assert Settings().worker.labels == {}


def test_settings_cannot_be_changed(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="frozen"):
        load(tmp_path).settings.server.port = 1
    assert ServerSettings().port == 3020


def test_reading_settings_imports_no_pydantic() -> None:
    program = (
        "import sys, blixard.config; blixard.config.AppConfig.load_with_layers(); sys.exit('pydantic' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def test_the_package_has_the_names_it_promises() -> None:
    import blixard.config

    assert sorted(blixard.config.__all__) == blixard.config.__all__
    assert all(getattr(blixard.config, name) for name in blixard.config.__all__)
    with pytest.raises(AttributeError):
        blixard.config.nonsense  # noqa: B018  looking it up is the test


def test_a_directory_that_is_closed_to_us_has_no_configuration(tmp_path: Path) -> None:
    """As root's home is to the user of `cd; sudo -u service blixard jobs`."""
    tmp_path.chmod(0o000)
    was_root = os.geteuid() == 0
    if was_root:
        os.seteuid(NOBODY)
    try:
        assert load(tmp_path).settings == Settings()
    finally:
        if was_root:
            os.seteuid(0)
        tmp_path.chmod(0o700)
