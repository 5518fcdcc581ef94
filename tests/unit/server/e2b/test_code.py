"""How results are shown to E2B's clients."""

import json
import random

from blixard.server.e2b.code import encode_line, unquote


def test_unquote_inverts_repr():
    generator = random.Random(0)
    for _ in range(2000):
        text = "".join(generator.choices("ax'\"\\\n\0é\u2028漢😀", k=generator.randrange(8)))
        assert unquote(repr(text)) == text


def test_other_text_is_unchanged():
    for text in (
        "'a', 'b'",
        "b'a'",
        "['a']",
        "'",
        r"'\x'",
        r"'\d'",
        r"'\ud800'",
        "'\0'",
        "'a' 'b'",
        "'a'" + "+1" * 100_000,
    ):
        assert unquote(text) == text


def test_an_event_is_one_line_for_every_client():
    text = "a\x85b\u2028c\u2029"
    (line,) = encode_line("stdout", text=text).decode().splitlines()
    assert json.loads(line)["text"] == text
