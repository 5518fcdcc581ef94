"""Access tokens in the form that E2B's clients accept."""

from __future__ import annotations

import re
import secrets

import pytest

from blixard.core.services.teams.tokens import PREFIX, SECRET_BYTES
from blixard.errors import Unauthenticated
from blixard.server.e2b.keys import key_to_token
from blixard.server.e2b.tokens import AccessTokens
from tests.support.e2b_port import token_to_key


def test_a_key_and_its_token_stand_for_each_other() -> None:
    for _ in range(50):
        secret = PREFIX + secrets.token_urlsafe(SECRET_BYTES)
        assert re.fullmatch(r"e2b_[0-9a-f]+", token_to_key(secret))
        assert key_to_token(token_to_key(secret)) == key_to_token(secret) == secret


@pytest.mark.parametrize("key", ["", "e2b_", "e2b_xyz", "e2b_" + "0" * 33, "e2b_" + "é" * 40, "sk-123"])
def test_what_is_no_key_is_refused(key: str) -> None:
    with pytest.raises(Unauthenticated, match="not valid"):
        key_to_token(key)


@pytest.mark.parametrize("expires", ["", "0", "soon", "9" * 5_000])
def test_a_link_that_nobody_signed_is_refused(expires: str) -> None:
    with pytest.raises(Unauthenticated):
        AccessTokens(None).find_by_signature("/a:read:", "v1_", expires)
