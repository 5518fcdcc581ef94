"""An identity provider for tests: oidc-provider-mock on loopback, in a thread of the test's process. It can be made to
send false tokens.
"""

from __future__ import annotations

import contextlib
import functools
import json
import re
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import flask
import httpx
import jwt
from cryptography.hazmat.primitives.asymmetric import rsa
from oidc_provider_mock import User, run_server_in_thread

Claims = dict[str, Any]
Forge = Callable[[Claims, "Signer"], str]


@functools.cache
def _load_key(jwk: str) -> rsa.RSAPrivateKey:
    """Cached, because validating an RSA key takes longer than a sign-in."""
    return jwt.PyJWK.from_json(jwk, "RS256").key


class Signer:
    """Signs tokens with the provider's own key, or with a strange one under its name."""

    def __init__(self, own: Claims) -> None:
        self.name = own["kid"]
        self._own = _load_key(json.dumps(own))

    def sign(self, claims: Claims, algorithm: str = "RS256", **header: str) -> str:
        return jwt.encode(claims, jwt.Key.load(self._own, algorithm), algorithm, headers={"kid": self.name, **header})

    def sign_as_stranger(self, claims: Claims) -> str:
        stranger = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        return jwt.encode(claims, jwt.Key.load(stranger, "RS256"), "RS256", headers={"kid": self.name})


class RunningProvider:
    """``forge`` makes the token that the next answers carry, from the claims of the true one."""

    def __init__(self, issuer: str) -> None:
        self.issuer = issuer
        self._tls = httpx.create_ssl_context()  # Otherwise each request loads all certificates again.
        self.forge: Forge | None = None
        self.changes_keys = False
        self.overrides: dict[str, Callable[[Claims, Signer], object]] = {}
        """By the last part of a path: returns what a Flask view would, given the true JSON response."""

    def sign_in(self, address: str, who: str, **form: str) -> dict[str, str]:
        """Do what a browser and a person do at the provider; return what the browser brings back."""
        return dict(parse_qsl(urlsplit(self.send_back(address, who, **form)).query))

    def send_back(self, address: str, who: str, **form: str) -> str:
        """Return the address to which the provider sends the browser."""
        return httpx.post(address, data={"sub": who, **form}, verify=self._tls).headers["location"]

    def change(self, response: flask.Response) -> flask.Response:
        storage = flask.g.oidc_provider_mock_storage
        if self.changes_keys and flask.request.path.endswith("/authorize"):
            storage.jwk = type(storage.jwk).generate_key(private=True)
        if response.mimetype == "text/html":
            response.set_data(
                re.sub(r"<link[^>]*>", "", response.get_data(as_text=True))
            )  # a style sheet of the Internet
        answer = response.get_json(silent=True)
        if self.forge is not None and isinstance(answer, dict) and "id_token" in answer:
            claims = jwt.decode(answer["id_token"], options={"verify_signature": False})
            answer["id_token"] = self.forge(claims, Signer(storage.jwk.as_dict(private=True)))
            response.set_data(json.dumps(answer))
        if override := self.overrides.get(flask.request.path.rpartition("/")[2]):
            return flask.make_response(override(answer, Signer(storage.jwk.as_dict(private=True))))
        return response


@contextlib.contextmanager
def run_provider(**people: Claims) -> Iterator[RunningProvider]:
    """``people``: what the provider says of each, by their subject."""
    users = [User(sub=subject, claims=claims) for subject, claims in people.items()]
    with run_server_in_thread(user_claims=users) as server:
        provider = RunningProvider(f"http://localhost:{server.server_port}")
        server.app.after_request(provider.change)  # type: ignore[attr-defined]  # the application is Flask's
        yield provider
