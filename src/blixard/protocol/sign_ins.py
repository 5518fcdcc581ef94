"""Messages and routes for ``blixard login``, in which a user approves a client's token, and for sign-in links."""

from __future__ import annotations

import enum
from typing import Annotated

import msgspec

from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import NOTHING, OWNER_SCOPE, Route, Scope

TokenDigest = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
"""SHA-256 digest of a token that the client generated. The token itself is not sent until it is valid."""


class BeginSignInRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Start a login. ``client`` is the client name to show to the user who approves it."""

    digest: TokenDigest
    client: Annotated[str, msgspec.Meta(min_length=1, max_length=100)]


class BegunSignInReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """``page`` is the approval URL, relative to the server. ``code`` must match the code displayed there."""

    code: str
    page: str
    expires_in: int


class SignInState(enum.StrEnum):
    WAITING = "waiting"
    CONFIRMED = "confirmed"
    """The token is valid."""
    OVER = "over"
    """The login was denied or has expired."""


class SignInQuestion(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    digest: TokenDigest


class SignInReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    state: SignInState


class SignInLink(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """``url`` signs a browser in to the dashboard once, as the server's user."""

    url: str


CREATE_SIGN_IN_LINK = Route(
    name="create_sign_in_link",
    summary="Create a link that signs in to the dashboard once; only on the Unix socket, without a token",
    method="POST",
    path="/sign-in/link",
    request=NOTHING,
    reply=SignInLink,
    scopes=OWNER_SCOPE,
    status=201,
    audit_writes=False,
)
BEGIN_SIGN_IN = Route(
    name="begin_sign_in",
    summary="Start a sign-in, which a user confirms in the dashboard",
    method="POST",
    path="/sign-in",
    request=BeginSignInRequest,
    reply=BegunSignInReply,
    status=201,
    audit_writes=False,
    example={"digest": "0" * 64, "client": "ada@laptop"},
)
SIGN_IN_STATE = Route(
    name="sign_in_state",
    summary="Check whether a sign-in has been confirmed",
    method="POST",
    path="/sign-in/token",
    request=SignInQuestion,
    reply=SignInReply,
    audit_writes=False,
    example={"digest": "0" * 64},
)
SIGN_OUT = Route(
    name="sign_out",
    summary="Sign out and revoke the current token",
    method="DELETE",
    path="/sign-in",
    request=NOTHING,
    reply=NOTHING,
    scopes=frozenset({Scope.READ, Scope.SUBMIT, Scope.WORKER}),
    status=204,
)
