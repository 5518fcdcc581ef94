"""``sandbox.default_isolation`` in the CLI and the SDK."""

import pytest

import blixard
from blixard.errors import ConfigError
from blixard.testing import submitted

VARIABLE = "BLIXARD_SANDBOX__DEFAULT_ISOLATION"


def double(number):
    return 2 * number


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("hello.py", "minimal"),
        ("tool.wasm", "minimal"),
        ("--allow-net -- true", "minimal"),
        ("--isolation standard hello.py", "standard"),
        ("--allow-host example.org:443 hello.py", "standard"),
        ("--allow-read facts.py:/data hello.py", "standard"),
        ("--with six hello.py", "standard"),
        ("declared.py:careful", "standard"),
    ],
)
def test_cli(shell, here, monkeypatch, line, expected):
    monkeypatch.setenv(VARIABLE, "minimal")
    (here / "declared.py").write_text("@app.job(isolation='standard')\ndef careful(): ...\n")
    assert shell.run("submit", *line.split()).code == 0
    assert shell.client.requests[0].spec.requirements.isolation == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "minimal"),
        ({"isolation": "standard"}, "standard"),
        ({"isolation": "maximum"}, "maximum"),
        ({"vm_mode": "service"}, "standard"),
        ({"allow_net": False}, "standard"),
    ],
)
def test_sdk(monkeypatch, options, expected):
    monkeypatch.setenv(VARIABLE, "minimal")
    app = blixard.App("test")
    with submitted(app) as jobs:
        app.job(**options)(double).submit(1)
    assert jobs[0].options.isolation == expected


def test_a_cloned_repository_cannot_turn_off_sandboxes(shell, here):
    (here / "blixard.toml").write_text('[sandbox]\ndefault_isolation = "minimal"\n')
    result = shell.run("submit", "hello.py")
    assert (result.code, f"{VARIABLE}=minimal" in result.err, shell.clients) == (2, True, [])
    app = blixard.App("test")
    with submitted(app), pytest.raises(ConfigError, match="cannot turn off sandboxes"):
        app.job(double).submit(1)
