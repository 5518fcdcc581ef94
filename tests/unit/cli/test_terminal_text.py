"""Escaping of control characters, and the rule that commands cannot print around it."""

import json
import re
import subprocess
import sys
import unicodedata
from pathlib import Path

import pytest

import blixard.cli
from blixard.domain.text.terminal_text import escape_controls

EVERY_CHARACTER = "".join(chr(code) for code in range(0x10000) if not 0xD800 <= code < 0xE000)
BIDIRECTIONAL_CONTROLS = {"LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"}


def test_no_control_character_remains_except_tab_and_line_feed():
    escaped = escape_controls(EVERY_CHARACTER)
    assert {each for each in escaped if unicodedata.category(each) == "Cc"} == {"\t", "\n"}
    assert not BIDIRECTIONAL_CONTROLS & set(map(unicodedata.bidirectional, escaped))
    assert escape_controls(escaped) == escaped


def test_ordinary_text_and_json_values_are_unchanged():
    text = "Zürich שלום 日报 👩\u200d💻 a\u00a0b \\x1b"
    assert escape_controls(text) == text
    assert json.loads(escape_controls(json.dumps(EVERY_CHARACTER, ensure_ascii=False))) == EVERY_CHARACTER


@pytest.mark.parametrize(
    ("pattern", "allowed"),
    [
        (r"(?<![.\w])(?<!def )(?<!; )(?<!\")print\(|\.echo\(|print_exc|std(out|err)(\.buffer)?\.write", {"streams.py"}),
        # These pass on a program's own output, or the content of a file.
        (
            r"\bwrite_(out|error)\b",
            {
                *(
                    "streams.py",
                    "output.py",
                    "parsing/click_commands.py",
                    "run/running.py",
                    "shell/cells.py",
                    "shell/guest_terminal.py",
                ),
                *("shell/job_shell.py", "shell/vm_shell.py", "commands/artifacts.py", "commands/jobs.py"),
                "commands/sandbox.py",
                "views/status_line.py",  # It escapes its text, and adds control sequences of its own.
            },
        ),
        # These give Rich only what ``rich_text`` returns.
        (r"from rich\b|import rich\b", {"output.py", "views/progress.py", "views/build_view.py", "commands/top.py"}),
    ],
)
def test_only_known_modules_print_without_escaping(pattern, allowed):
    root = Path(blixard.cli.__file__).parent
    assert {
        str(path.relative_to(root)) for path in root.rglob("*.py") if re.search(pattern, path.read_text())
    } == allowed


LOGGING = """
import logging
from blixard import telemetry
text = "\\x1b]0;title\\x07\\u202e"
telemetry.configure_plain_logging("info")
logging.warning("%s", text)
for style in ("text", "json"):
    telemetry.configure_logging("info", style)
    logging.warning("%s", text, exc_info=ValueError(text))
    telemetry.Logger("job").warning(text, error=text, words=[text])
"""


def test_log_lines_are_escaped():
    log = subprocess.run([sys.executable, "-c", LOGGING], check=True, capture_output=True, text=True).stderr
    assert not set(log) & set("\x1b\x07\u202e")
    assert log.count("\\u202e") == 11
