"""Read secrets from the terminal, standard input or a file. Arguments would be visible to other users of the host."""

from __future__ import annotations

import getpass
import sys
from pathlib import Path

import click

from blixard.cli.output import note
from blixard.cli.run.submission import read_file
from blixard.domain.rules.limits import MAX_SECRET_BYTES
from blixard.errors import InvalidRequest


def read_secret(what: str, file: Path | None) -> str:
    """Return a secret without its trailing newline, read from ``file`` or, if that is None, from standard input.

    ``what`` names the secret in the terminal prompt.
    """
    if file is not None:
        data = read_file(file)
    elif sys.stdin.isatty():
        try:
            return getpass.getpass(f"{what} (not shown): ")
        except EOFError:  # Ctrl-D
            note("")
            raise click.Abort from None
    else:
        data = sys.stdin.buffer.read(MAX_SECRET_BYTES + 3)
    try:
        return data.decode("utf-8-sig").removesuffix("\n").removesuffix("\r")
    except UnicodeDecodeError as error:
        raise InvalidRequest(
            "the secret is not UTF-8 text", field="value", hint="encode the value as base64"
        ) from error
