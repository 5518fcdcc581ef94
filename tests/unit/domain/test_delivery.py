"""Who signed a message, and what it tells."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from blixard.domain.delivery import (
    MAX_PUBLIC_SIGNATURES,
    DeliverySource,
    check_secret,
    find_verification_error,
    identify_delivery,
)
from blixard.domain.network.webhook import encode_secret, sign
from blixard.domain.trigger import Trigger, find_text
from blixard.errors import InvalidRequest
from tests.conformance.services.worker import make_spec

NOW = 1_750_000_000
KEY = encode_secret(b"k" * 32)
STRIPE, STANDARD, GITHUB, GITLAB = (
    *(DeliverySource.STRIPE, DeliverySource.STANDARD),
    *(DeliverySource.GITHUB, DeliverySource.GITLAB),
)
HEADERS = (
    *("x-hub-signature-256", "stripe-signature", "x-gitlab-token"),
    *("webhook-signature", "webhook-id", "webhook-timestamp"),
    *("svix-signature", "svix-id", "svix-timestamp"),
)
anything = st.text(st.characters(exclude_categories=["Cs"]))
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | anything,
    lambda inner: st.lists(inner) | st.dictionaries(anything, inner),
    max_leaves=10,
)


def signed(source: DeliverySource, body: bytes, secret: str = KEY, at: int = NOW) -> dict[str, str]:
    """Return the headers of a genuine message."""
    match source:
        case DeliverySource.GITHUB:
            return {"x-hub-signature-256": "sha256=" + hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()}
        case DeliverySource.STRIPE:
            mac = hmac.new(secret.encode(), f"{at}.".encode() + body, hashlib.sha256).hexdigest()
            return {"stripe-signature": f"t={at},v1={mac},v0=00"}
    return {
        "webhook-id": "msg_1",
        "webhook-timestamp": str(at),
        "webhook-signature": sign(secret, "msg_1", at, body),
    }


def test_the_example_in_github_s_documentation_is_genuine() -> None:
    mac = "757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"
    headers = {"x-hub-signature-256": f"sha256={mac}"}
    assert not find_verification_error(GITHUB, ["It's a Secret to Everybody"], headers, b"Hello, World!", NOW)
    assert find_verification_error(GITHUB, ["It's a Secret to Everybody"], headers, b"Hello, World?", NOW)


@pytest.mark.parametrize("source", DeliverySource)
@given(body=st.binary(), changed=st.binary())
def test_only_the_signed_bytes_and_the_right_secret_are_genuine(
    source: DeliverySource, body: bytes, changed: bytes
) -> None:
    headers = signed(source, body)
    assert find_verification_error(source, [KEY], headers, body, NOW) == ""
    assert find_verification_error(source, [encode_secret(b"o" * 32), KEY], headers, body, NOW) == ""
    assert "the secret is different" in find_verification_error(source, [encode_secret(b"o" * 32)], headers, body, NOW)
    assert changed == body or "modified in transit" in find_verification_error(source, [KEY], headers, changed, NOW)
    assert "header is missing" in find_verification_error(source, [KEY], {}, body, NOW)


@pytest.mark.parametrize("source", DeliverySource)
@given(headers=st.dictionaries(st.sampled_from(HEADERS), anything), secret=anything)
def test_no_header_breaks_the_check(source: DeliverySource, headers: dict[str, str], secret: str) -> None:
    assert find_verification_error(source, [f"{secret}-never-sent", KEY], headers, b"{}", NOW) != ""


@pytest.mark.parametrize("source", [STRIPE, STANDARD, GITLAB])
def test_a_signed_time_may_differ_by_five_minutes(source: DeliverySource) -> None:
    headers = signed(source, b"{}")
    assert [
        not find_verification_error(source, [KEY], headers, b"{}", NOW + away) for away in (-301, -300, 300, 301)
    ] == [
        *(False, True),
        *(True, False),
    ]
    assert "301 s off" in find_verification_error(source, [KEY], headers, b"{}", NOW + 301)


def test_one_of_several_signatures_is_enough() -> None:
    old = encode_secret(b"o" * 32)
    both = {
        **signed(STANDARD, b"{}"),
        "webhook-signature": f"v1a,x {sign(old, 'msg_1', NOW, b'{}')} {sign(KEY, 'msg_1', NOW, b'{}')}",
    }
    assert find_verification_error(STANDARD, [KEY], both, b"{}", NOW) == ""
    macs = [signed(STRIPE, b"{}", secret)["stripe-signature"].split(",")[1] for secret in (old, KEY)]
    rolled = {"stripe-signature": f"t={NOW},{','.join(macs)}"}
    assert find_verification_error(STRIPE, [KEY], rolled, b"{}", NOW) == ""
    # The old scheme of Stripe's tests counts for nothing.
    assert find_verification_error(STRIPE, [KEY], {"stripe-signature": f"t={NOW},v0={macs[1][3:]}"}, b"{}", NOW)


def test_gitlab_s_token_and_signature_each_suffice() -> None:
    headers = {"x-gitlab-token": KEY}
    assert find_verification_error(GITLAB, [KEY], headers, b"{}", NOW) == ""
    assert find_verification_error(GITLAB, [KEY], {"x-gitlab-token": ""}, b"{}", NOW)
    other = encode_secret(b"o" * 32)
    both = {**signed(GITLAB, b"{}", other), **headers}
    assert find_verification_error(GITLAB, [KEY], both, b"{}", NOW) == ""
    assert find_verification_error(GITLAB, [other], both, b"{}", NOW) == ""
    assert find_verification_error(GITLAB, [encode_secret(b"n" * 32)], both, b"{}", NOW)
    assert find_verification_error(GITLAB, [other], headers, b"{}", NOW)
    assert find_verification_error(STANDARD, [KEY], both, b"{}", NOW)


def test_each_sender_names_type_and_id_in_its_own_way() -> None:
    push = {"object_kind": "push"}
    assert identify_delivery(GITHUB, {"x-github-event": "push", "x-github-delivery": "d"}, b"", {}) == ("push", "d")
    assert identify_delivery(GITLAB, {"idempotency-key": "d", "x-gitlab-webhook-uuid": "always"}, b"", push) == (
        "push",
        "d",
    )
    assert identify_delivery(STRIPE, {}, b"", {"type": "charge.refunded", "id": "evt_1"}) == (
        "charge.refunded",
        "evt_1",
    )
    assert identify_delivery(STANDARD, {"webhook-id": "msg_1"}, b"", {"type": "paid"}) == ("paid", "msg_1")


def test_a_message_without_an_id_is_known_by_what_it_says() -> None:
    def name(body: bytes, event: str) -> str:
        return identify_delivery(GITLAB, {"x-gitlab-webhook-uuid": "always", "x-gitlab-event-uuid": event}, body, {})[1]

    assert name(b"{}", "e1") == name(b"{}", "e1")
    assert len({name(b"{}", "e1"), name(b"{}", "e2"), name(b"[]", "e1")}) == 3


@pytest.mark.parametrize("source", DeliverySource)
@given(payload=json_values, headers=st.dictionaries(st.sampled_from(["webhook-id", "x-github-delivery"]), anything))
def test_any_payload_has_a_type_and_a_short_id(
    source: DeliverySource, payload: object, headers: dict[str, str]
) -> None:
    kind, name = identify_delivery(source, headers, b"{}", payload)
    assert isinstance(kind, str)
    assert 1 <= len(name) <= 100
    assert name.isprintable()


@given(payload=json_values, field=anything)
def test_a_field_is_found_as_text_or_not_at_all(payload: object, field: str) -> None:
    found = find_text(payload, field)
    assert found is None or isinstance(found, str)


def test_fields_are_found_by_their_path() -> None:
    payload = json.loads('{"a": {"b": [{"c": "x"}, 2.5, true, null]}, "n": 7}')
    paths = ("a.b.0.c", "a.b.1", "a.b.2", "a.b.3", "n", "a", "a.b.4", "a.b.x", "b", "n.m")
    assert [find_text(payload, path) for path in paths] == [
        *("x", "2.5", "true", "null", "7"),
        *(None, None, None, None, None),
    ]


@pytest.mark.parametrize("secret", ["short", "x" * 1_001, " surrounded ", "two\nlines"])
def test_what_cannot_be_a_secret_is_refused(secret: str) -> None:
    for source in DeliverySource:
        with pytest.raises(InvalidRequest):
            check_secret(source, secret)


def test_a_standard_secret_is_base64() -> None:
    check_secret(STANDARD, KEY)
    check_secret(STANDARD, base64.b64encode(b"k" * 24).decode())
    with pytest.raises(InvalidRequest, match="base64"):
        check_secret(STANDARD, "whsec_not base64")


def test_svix_headers_count_as_those_of_standard_webhooks():
    headers = {name.replace("webhook-", "svix-"): value for name, value in signed(STANDARD, b"{}").items()}
    headers["webhook-id"] = "not signed"
    assert find_verification_error(STANDARD, [KEY], headers, b"{}", NOW) == ""
    assert identify_delivery(STANDARD, headers, b"{}", {})[1] == "msg_1"
    assert find_verification_error(STANDARD, [KEY], {**headers, "svix-id": "msg_2"}, b"{}", NOW)


@given(key=st.binary(min_size=8))
def test_a_secret_needs_no_padding(key):
    secret = encode_secret(key)
    check_secret(STANDARD, secret.rstrip("="))
    assert find_verification_error(STANDARD, [secret.rstrip("=")], signed(STANDARD, b"{}", secret), b"{}", NOW) == ""


def test_a_public_key_verifies_v1a_signatures_and_no_others():
    private = Ed25519PrivateKey.from_private_bytes(b"p" * 32)
    raw = private.public_key().public_bytes_raw()
    public = "whpk_" + base64.b64encode(raw).decode()
    check_secret(STANDARD, public)
    signature = "v1a," + base64.b64encode(private.sign(f"msg_1.{NOW}.{{}}".encode())).decode()

    def fault(signature, secret=public, body=b"{}", now=NOW):
        return find_verification_error(
            STANDARD, [secret], {**signed(STANDARD, b""), "webhook-signature": signature}, body, now
        )

    assert fault(f"v1a,! {signature}") == ""
    assert fault("v1a,AAAA " * MAX_PUBLIC_SIGNATURES + signature)
    assert fault(signature, body=b"[]")
    assert fault(signature, now=NOW + 301)
    assert "store the sender's public key" in fault(signature, secret=KEY)
    assert "supported version" in fault(signature.replace("v1a", "v2a"))
    for known in (raw, public.encode()):
        assert fault(sign(encode_secret(known), "msg_1", NOW, b"{}"))
    for wrong in (public[:-8], public.replace("whpk_", "whsk_"), "whsec_===="):
        with pytest.raises(InvalidRequest):
            check_secret(STANDARD, wrong)


def test_filters_that_are_probably_mistakes_get_a_warning():
    def count(**filters):
        return len(Trigger(source=GITHUB, spec=make_spec(), **filters).find_warnings())

    assert count(events=("push, issues.closed", "pull_request*"), where={"ref": ("refs/tags/v1.*",)}) == 0
    assert count(events=("pull_request:opened", "Push", "push release")) == 3
    assert count(where={"action": ("opened,closed", "=opened", "a|b")}) == 3


def test_an_event_type_may_name_its_action():
    trigger = Trigger(source=GITHUB, spec=make_spec(), events=("release, issues.closed",))
    assert not trigger.say_unwanted("issues", {"action": "closed"})
    assert not trigger.say_unwanted("release", {"action": "created"})
    assert trigger.say_unwanted("issues", {"action": "opened"}) == "the event type is issues.opened"
    assert trigger.say_unwanted("pull_request", {"action": "closed"})
    trigger = Trigger(source=DeliverySource.GITLAB, spec=make_spec(), events=("merge_request.merge",))
    assert not trigger.say_unwanted("merge_request", {"object_attributes": {"action": "merge"}})
