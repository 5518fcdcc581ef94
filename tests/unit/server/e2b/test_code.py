"""How results are shown to E2B's clients."""

import random

from blixard.server.e2b.code import unquote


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
