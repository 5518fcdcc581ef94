"""A secret is masked in each promised encoding, wherever it starts and however the output is wrapped and split."""

from __future__ import annotations

import base64
import json
import random
import re
import string
from urllib.parse import quote, quote_plus

import pytest

from blixard.execution.backends.contract import OutputStream
from blixard.execution.backends.masking import Masker

KEY = "made-up/K7MDENG+bPxRfiCY?>~0123456789abcdef"
ALPHABET = string.ascii_letters + string.digits + string.punctuation + " é✓"
BREAKS = ("\n", "\r\n", "\\n", "\\r\\n", "\n    ")


def stream(secrets: list[str], text: str, rng: random.Random) -> str:
    masker, data, parts = Masker(secrets), text.encode(), []
    most = rng.choice((1, 7, 200))
    while data:
        size = rng.randint(1, most)
        parts.append(masker.feed(OutputStream.STDOUT, data[:size]))
        data = data[size:]
    return b"".join([*parts, *masker.finish().values()]).decode()


def draw_secret(rng: random.Random) -> str:
    return "".join(rng.choices(ALPHABET, k=rng.choice((4, 5, 6, 13, 40, 200)))).strip().ljust(4, "x")


def wrap(text: str, width: int, line_break: str) -> str:
    return "".join(text[start : start + width] + line_break for start in range(0, len(text), width))


@pytest.mark.parametrize("seed", range(5))
def test_base64_is_masked_at_any_alignment_width_and_split(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(100):
        secret, line_break = draw_secret(rng), rng.choice(BREAKS)
        before, after = rng.randbytes(rng.randrange(80)), rng.randbytes(rng.randrange(5))
        encoded = rng.choice((base64.b64encode, base64.urlsafe_b64encode))(before + secret.encode() + after).decode()
        text = wrap(encoded, rng.choice((9, 60, 64, 76, 1000)), line_break)
        start, end = -(-8 * len(before) // 6), 8 * (len(before) + len(secret.encode())) // 6
        assert Masker([secret]).contains_secret(text.encode())
        # The first two characters may be forwarded if a write ends with their line.
        for masked, allowed in ((Masker([secret]).mask(text), 0), (stream([secret], text, rng), 2)):
            head, *middle, tail = re.sub(r"\\[rn]?|\s", "", masked).split("***")
            assert encoded.startswith(head)
            assert start <= len(head) <= start + allowed, (secret, text)
            assert not any(middle)
            assert encoded[end:].endswith(tail)
            assert len(tail) >= len(encoded) - end - 3  # Padding may be masked too.


@pytest.mark.parametrize("seed", range(5))
def test_escaped_and_percent_encoded_forms_are_masked_in_any_split(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(30):
        secret = draw_secret(rng)
        text, safe = f"(((({secret}))))", "()" + "".join(rng.sample(string.punctuation.replace("%", ""), 8))
        for form in (
            text,
            quote(text, safe=safe),
            quote_plus(text, safe="()"),
            re.sub("%..", lambda match: match[0].lower(), quote(text, safe="()")),
            json.dumps(text).replace("/", "\\/"),
            repr(text),
            repr(f"'\"{text}"),
            repr(text.encode()),
        ):
            for masked in (Masker([secret]).mask(form), stream([secret], form, rng)):
                assert re.search(r"\({4}(\*\*\*)+\){4}", masked), (secret, form, masked)


@pytest.mark.parametrize("seed", range(5))
def test_other_output_is_unchanged(seed: int) -> None:
    rng = random.Random(seed)
    pieces = [KEY[:20], base64.b64encode(KEY.encode()).decode()[:30], "%", "%2", "%2F", "\\", "!", *BREAKS]
    text = "".join(rng.choices(pieces, k=300))
    assert stream([KEY], text, rng) == text


def test_a_long_plain_value_is_masked_across_lines_but_a_column_of_digits_is_not() -> None:
    assert Masker([KEY]).mask(wrap(f"key={KEY}", 20, "\n")) == "key=***\n"
    assert Masker(["1234"]).mask("1\n2\n3\n4\n") == "1\n2\n3\n4\n"


def test_percent_encoded_base64_is_masked() -> None:
    encoded = quote(base64.b64encode(f"ab{KEY}".encode()), safe="")
    assert "%" in encoded
    assert Masker([KEY]).mask(encoded) == "YWJ***"


@pytest.mark.parametrize("text", [b"made-up\n", b"ends with b\n", b"ends with bW\r\n", b" 50%", b"%2F\n"])
def test_ordinary_lines_are_not_delayed(text: bytes) -> None:
    assert Masker([KEY]).feed(OutputStream.STDOUT, text) == text


def test_a_shorter_secret_does_not_expose_the_rest_of_a_longer_one() -> None:
    masker = Masker(["password", "password-of-prod"])
    parts = [masker.feed(OutputStream.STDOUT, part) for part in (b"password", b"-of-prod password")]
    assert b"".join([*parts, *masker.finish().values()]) == b"*** ***"


def test_a_terminal_never_waits_but_masks_the_rest_of_a_secret() -> None:
    masker = Masker([KEY])
    parts = [masker.feed(OutputStream.STDOUT, part.encode(), may_wait=False) for part in (KEY[:3], KEY[3:], KEY)]
    assert parts == [b"mad", b"***", b"***"]


def test_the_buffer_is_bounded() -> None:
    masker = Masker([KEY])
    text = base64.b64encode(KEY.encode())[:20] + b"\n" * 1000
    assert b"".join(masker.feed(OutputStream.STDOUT, bytes([byte])) for byte in text) == text


def test_output_without_secrets_is_not_even_copied() -> None:
    data = bytes(1000)
    assert Masker([]).feed(OutputStream.STDOUT, data) is data
    assert Masker([]).mask_complete(data) is data
