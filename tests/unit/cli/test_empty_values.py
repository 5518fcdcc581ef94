"""An unset shell variable does not make an owner, or select another directory."""

import shlex
from unittest.mock import Mock

import pytest

from blixard.cli.invocation import Invocation


def test_an_admin_token_needs_a_namespace(shell):
    said = shell.run("--namespace", "", "token", "create", "ci", "--role", "admin")
    assert (said.code, shell.clients) == (2, [])
    assert "--namespace is empty" in said.err


def test_uninstall_refuses_an_empty_config(shell):
    said = shell.run("--config", "", "uninstall", "--dry-run")
    assert said.code == 2
    assert "--config is empty" in said.err


@pytest.mark.parametrize("command", ["add --role admin", "remove"])
def test_a_member_needs_a_namespace(shell, command):
    said = shell.run("member", *command.split(), "", "ada@acme.example")
    assert (said.code, shell.clients) == (2, [])
    assert "the namespace is empty" in said.err


@pytest.mark.parametrize(
    ("variables", "command"),
    [
        ({}, "run --allow-read '' -- true"),
        ({}, "submit --allow-write '' hello.py"),
        ({}, "sandbox create box --allow-read ''"),
        ({}, "sandbox copy '' box:in"),
        ({}, "sandbox copy box:out ''"),
        ({}, "--namespace '' jobs"),
        ({}, "--namespace ' ' --data-dir data cancel --all"),
        ({}, "--config '' submit -- true"),
        ({"BLIXARD_SERVER": "http://127.0.0.1:1"}, "--server '' submit -- true"),
        ({}, "worker --server ''"),
        ({}, "--data-dir data backup ''"),
        ({}, "--data-dir data restore ''"),
        ({}, "verify --rescue ''"),
        ({}, "cluster init --from ''"),
        ({}, "cluster dev --data-dir '' --nodes 2"),
        ({}, "artifacts last --download ''"),
        ({}, "artifacts last --output ''"),
        ({"BLIXARD_NAMESPACE": ""}, "token create ci --role admin"),
        ({"BLIXARD_SERVER__NAMESPACE": " "}, "token create ci --role admin"),
        ({"CONFIG_FILE": ""}, "uninstall --dry-run"),
        ({"CONFIG_FILE": "staging.toml"}, "--config '' secret delete KEY"),
        ({"CONFIG_FILE": "staging.toml"}, "--config '' cancel --all"),
    ],
)
def test_refusals(shell, monkeypatch, variables, command):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    said = shell.run(*shlex.split(command))
    assert (said.code, shell.clients) == (2, [])
    assert "is empty" in said.err


@pytest.mark.parametrize("variable", ["BLIXARD_NAMESPACE", "BLIXARD_SERVER"])
def test_an_empty_variable_overrides_a_file(shell, here, monkeypatch, variable):
    (here / "team.toml").write_text("server.namespace = 'team'" if "NAME" in variable else "server.url = 'http://h'")
    monkeypatch.setenv(variable, "")
    said = shell.run("--data-dir", "data", "--config", "team.toml", "cancel", "missing")
    assert f"{variable} is empty, so this acts on the namespace default in {here / 'data'}" in said.err
    assert shell.clients


def test_a_named_directory_allows_an_empty_server(shell):
    assert shell.run("--server", "", "--data-dir", "data", "jobs").code == 0


@pytest.mark.parametrize(
    ("variables", "flags"),
    [
        ({}, "--server http://127.0.0.1:1"),
        ({}, "--data-dir data"),
        ({"BLIXARD_SERVER": "http://127.0.0.1:1"}, ""),
        ({"BLIXARD_STORAGE__DATA_DIR": "data"}, ""),
    ],
)
def test_a_named_store_allows_an_empty_config(shell, monkeypatch, variables, flags):
    monkeypatch.delenv("BLIXARD_STORAGE__DATA_DIR", raising=False)
    for name, value in {"CONFIG_FILE": "another-program.yaml", **variables}.items():
        monkeypatch.setenv(name, value)
    assert "--config is empty, so this acts on" in shell.run("--config", "", *flags.split(), "cancel", "missing").err


def test_a_flag_overrides_an_empty_variable(shell, monkeypatch):
    monkeypatch.setenv("BLIXARD_NAMESPACE", "")
    assert "is empty" not in shell.run("--namespace", "team", "cancel", "missing").err


@pytest.mark.parametrize(("value", "is_noted"), [("made-up \n", True), ("made-up\n\n", False)])
def test_spaces_around_a_secret_are_noted(shell, here, monkeypatch, value, is_noted):
    (here / "key").write_text(value)
    monkeypatch.setattr(Invocation, "call", Mock())
    said = shell.run("secret", "set", "KEY", "--file", "key")
    assert (said.code, "whitespace" in said.err) == (0, is_noted)
