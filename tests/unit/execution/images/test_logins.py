"""Docker's logins, and the challenges that they answer."""

import base64
import json
import random

import pytest

from blixard.domain.network.registry import parse_base
from blixard.domain.secret import check_secret_value
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.execution.images.docker_logins import find_docker_login
from blixard.execution.images.registry_session import parse_challenges

AUTH = {"auth": base64.b64encode(b"me:pass:word").decode()}
HELPERS = {
    "echo": """read key; printf '{"Username": "AWS", "Secret": "%s"}' "$key" """,
    "empty": "echo credentials not found in native keychain; exit 1",
    "broken": "echo private; exit 3",
}


@pytest.fixture
def find(tmp_path, monkeypatch):
    for name, script in HELPERS.items():
        (helper := tmp_path / f"docker-credential-{name}").write_text(f"#!/bin/sh\n{script}")
        helper.chmod(0o755)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))

    def find(base, config):
        (tmp_path / "config.json").write_text(json.dumps(config))
        return find_docker_login(parse_base(base).host)

    return find


@pytest.mark.parametrize(
    ("base", "config", "login"),
    [
        ("python", {"auths": {"https://index.docker.io/v1/": AUTH}}, ("me", "pass:word")),
        ("python", {"auths": {"intranet": AUTH, "": AUTH, "a.test": AUTH}}, None),
        ("a.test:5000/app", {"auths": {"a.test": AUTH, "b.a.test:5000": AUTH}}, None),
        ("a.test/app", {"auths": {"a.test": {**AUTH, "identitytoken": "refresh"}}}, ("<token>", "refresh")),
        ("a.test/app", {"credHelpers": {"a.test": "echo"}, "credsStore": "broken"}, ("AWS", "a.test")),
        ("python", {"credsStore": "echo"}, ("AWS", "https://index.docker.io/v1/")),
        ("python", {"credsStore": "empty"}, None),
    ],
)
def test_login_is_for_its_registry(find, base, config, login):
    assert find(base, config) == login


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"credsStore": "broken"}, "broken failed: exit code 3"),
        ({"credsStore": "missing"}, "missing failed: No such file"),
        ({"auths": []}, "config.json cannot be read"),
    ],
)
def test_broken_configuration(find, config, message):
    with pytest.raises(InvalidRequest, match=message):
        find("python", config)


def test_only_user_names_may_be_short():
    assert check_secret_value("ECR_REGISTRY_USERNAME", "AWS") == b"AWS"
    with pytest.raises(LimitExceeded):
        check_secret_value("REGISTRY_PASSWORD", "AWS")


def test_challenges_round_trip():
    rng = random.Random(1)
    pieces = ["Bearer ", "realm=", ",", '"', "\\", " ", "a"]
    for _ in range(500):
        challenges = {
            scheme: {name: "".join(rng.choices(pieces, k=5)) for name in ("realm", "scope")[: rng.randrange(3)]}
            for scheme in rng.sample(["basic", "bearer", "negotiate"], 2)
        }
        header = ", ".join(
            f"{scheme.title()} " + ",".join(f"{name}={json.dumps(value)}" for name, value in parameters.items())
            for scheme, parameters in challenges.items()
        )
        assert parse_challenges(header) == challenges
