"""Stands in for a language model, so that the example needs no key. Like a real one, it words each answer anew."""

import secrets
import time
from collections.abc import Iterator

OPENINGS = ["I am sorry to hear that.", "Thank you for letting us know.", "That should not have happened."]


def generate(question: str) -> Iterator[str]:
    text = f"{secrets.choice(OPENINGS)} You wrote: {question} I have checked your order, and suggest a full refund."
    for word in text.split():
        time.sleep(0.15)
        yield f"{word} "
