"""An unset shell variable does not make an owner, or select another directory."""

import pytest


def test_an_admin_token_needs_a_namespace(shell):
    said = shell.run("--namespace", "", "token", "create", "ci", "--role", "admin")
    assert (said.code, shell.clients) == (2, [])
    assert "--namespace is empty" in said.err


def test_other_commands_accept_an_empty_namespace(shell):
    assert shell.run("--namespace", "", "jobs").code == 0


def test_an_empty_backup_path_is_the_current_directory(shell):
    empty = shell.run("--data-dir", "data", "restore", "")
    current = shell.run("--data-dir", "data", "restore", ".")
    assert (empty.code, empty.err) == (current.code, current.err)


def test_uninstall_refuses_an_empty_config(shell):
    said = shell.run("--config", "", "uninstall", "--dry-run")
    assert said.code == 2
    assert "--config is empty" in said.err


@pytest.mark.parametrize("command", ["add --role admin", "remove"])
def test_a_member_needs_a_namespace(shell, command):
    said = shell.run("member", *command.split(), "", "ada@acme.example")
    assert (said.code, shell.clients) == (2, [])
    assert "the namespace is empty" in said.err
