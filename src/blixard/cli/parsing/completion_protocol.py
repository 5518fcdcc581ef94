"""Answer the requests that the shells' completion scripts send in environment variables.

Installed scripts outlive upgrades, so the variables and the formats of the answers must not change. They are those of
Typer, which wrote the scripts of Blixard 0.4.0 and earlier, and differ from Click's.
"""

from __future__ import annotations

import os
import re
import shlex

import click
from click.shell_completion import CompletionItem, ShellComplete

from blixard.cli.output import print_line
from blixard.cli.parsing.catalogue import COMPLETE_VARIABLE
from blixard.cli.parsing.completion_scripts import SCRIPTS

_BASH_SEPARATORS = ("=", ":")
"""Bash passes these as separate words, and replaces only the text after the last one."""


def answer_completion(root: click.Command, request: str) -> int:
    """Print the answer to a request such as ``complete_bash`` or ``source_zsh``, and return the exit code."""
    action, _, shell = request.partition("_")
    if action not in {"complete", "source"} or shell not in SCRIPTS:
        raise click.ClickException(f"{COMPLETE_VARIABLE}={request} is not a completion request")
    if action == "source":
        print_line(SCRIPTS[shell])
        return 0
    words, incomplete = _read_words(shell)
    items = _complete_for_bash(root, words, incomplete) if shell == "bash" else _complete(root, words, incomplete)
    if os.environ.get("_TYPER_COMPLETE_FISH_ACTION") == "is-args":
        return 0 if items else 1
    lines = [_format_item(shell, item) for item in items]
    if shell == "zsh":  # Its script evaluates the answer.
        print_line(f"local -a items; items=({shlex.join(lines)}); _describe value items" if lines else "_files")
    elif lines:
        print_line("\n".join(lines))
    return 0


def _complete(root: click.Command, words: list[str], incomplete: str) -> list[CompletionItem[str]]:
    """Return the replacements for the whole incomplete word. Without any, the shell completes file names."""
    found = ShellComplete(root, {}, "blixard", COMPLETE_VARIABLE).get_completions(words[1:], incomplete)
    flag = re.match(r"-[^=]+=", incomplete)  # Click returns only the values for --flag=value.
    prefix = flag[0] if flag else ""
    return [CompletionItem(prefix + item.value, help=item.help) for item in found if item.type == "plain"]


def _complete_for_bash(root: click.Command, pieces: list[str], incomplete: str) -> list[CompletionItem[str]]:
    """Rejoin the words that bash has split, such as ``--state=failed`` or a URL, and complete the last piece."""
    words = ["blixard"]
    for piece in [*pieces[1:], incomplete]:
        follows_separator = words[-1].endswith(_BASH_SEPARATORS) and not piece.startswith("-")
        if piece in _BASH_SEPARATORS or follows_separator:
            words[-1] += piece
        else:
            words.append(piece)
    word = words.pop()
    kept = word if incomplete in _BASH_SEPARATORS else word.removesuffix(incomplete)
    return [CompletionItem(item.value.removeprefix(kept)) for item in _complete(root, words, word)]


def _read_words(shell: str) -> tuple[list[str], str]:
    """Return the words before the one at the cursor, and that word."""
    if shell == "bash":
        words = _split(os.environ.get("COMP_WORDS", ""))
        cursor = int(os.environ.get("COMP_CWORD", "0"))
    else:
        line = os.environ.get("_TYPER_COMPLETE_ARGS", "")
        words = _split(line)
        if shell in {"zsh", "fish"}:
            is_new_word = line.endswith(" ")
        else:  # PowerShell strips the line.
            is_new_word = not os.environ.get("_TYPER_COMPLETE_WORD_TO_COMPLETE")
        cursor = len(words) if is_new_word else len(words) - 1
    incomplete = words[cursor] if 0 < cursor < len(words) else ""
    return words[:cursor], incomplete


def _split(line: str) -> list[str]:
    """Split a command line that may end inside quotes."""
    for closing_quote in ("", "'", '"'):
        try:
            return shlex.split(line + closing_quote)
        except ValueError:
            continue
    return line.split()


def _format_item(shell: str, item: CompletionItem[str]) -> str:
    description = " ".join((item.help or "").split())
    match shell:
        case "bash":
            return item.value
        case "zsh":
            word = re.sub(r"([\\:])", r"\\\1", item.value)
            return f"{word}:{description}" if description else word
        case "fish":
            return f"{item.value}\t{description}" if description else item.value
        case _:  # PowerShell rejects an empty description.
            return f"{item.value}:::{description or ' '}"
