"""Every command and option that the manual, the examples, the help or a hint recommends exists in the parser."""

import functools
import re
from pathlib import Path

import click
import pytest

from blixard.cli.parsing.aliases import expand_aliases
from blixard.cli.parsing.catalogue import COMMANDS
from blixard.cli.parsing.root import build_root

ROOT = Path(__file__).parents[3]
PAGES = [ROOT / "README.md", ROOT / "CONFIGURATION.md", ROOT / "SECURITY.md", *ROOT.glob("docs/**/*.md")]
PATTERNS = ("src/**/*.py", "src/**/*.html", "examples/**/*.py", "examples/**/*.md", "examples/**/*.sh")
OPTION = re.compile(r"--[a-z][a-z0-9-]*[a-z0-9](?![\w{*-])|-[a-zA-Z]\b")
CALL = re.compile(r"(?:blixard|cli_prefix ?}}?) (?=([^`\n]*))")
BEFORE_CALL = re.compile(r"(^ *|[`({>]|(hint|unblock)=f?\"|request\.|(\$|\||&&|:|;|-m|[A-Z]=\S+) +|bin/)$")
END_OF_CALL = re.compile(r" -- | [|#>&(]|[;,)\"<]|\$\(|  +[a-z]|\\n")
FOREIGN_OPTIONS = {
    *("--autoscale", "--beat", "--logfile", "--max-memory-per-child", "--max-tasks-per-child", "--pool", "--statedb"),
    *("--disable-prefetch", "--prefetch-multiplier"),
    *("--build", "--entrypoints", "--scale", "--security-opt", "--set", "--target", "--ulimit"),
    *("--extra-index-url", "--force-reinstall", "--no-deps", "--only-binary", "--script"),
    *("--crash", "--flag", "--max-old-space-size"),
}
"""The options of Celery, deployment tools, installers and users' programs that are named without their command."""


@functools.cache
def load_commands():
    """Return each command by its words."""
    found = {}

    def add(path, command):
        found[path] = command
        context = click.Context(command)
        for name in command.list_commands(context) if isinstance(command, click.Group) else ():
            add((*path, name), command.get_command(context, name))

    add((), build_root())
    return found


@functools.cache
def get_options(path):
    """Return a command's options, and whether each takes a value."""
    options = [each for each in load_commands()[path].params if isinstance(each, click.Option)]
    own = {name: not each.is_flag for each in options for name in (*each.opts, *each.secondary_opts)}
    return own | dict.fromkeys(("-h", "--help", "--help-all"), False)


def find_unknown(line):
    """Return the first unknown command or option. Arguments are not checked, since they are often placeholders."""
    unquoted = re.sub(r"""(?<=[ =])('[^']*'|"[^"]*"|{+[^}]*}+)""", "VALUE", line)
    path = ()
    is_value = False
    for word in expand_aliases(END_OF_CALL.split(unquoted)[0].split()):
        if option := OPTION.match(word.lstrip("[")):
            if option[0] not in get_options(path):
                return option[0]
            is_value = get_options(path)[option[0]] and "=" not in word
        elif is_value:
            is_value = False
        elif isinstance(load_commands()[path], click.Group):
            if not re.fullmatch(r"[a-z][a-z-]*", word):
                return None
            path += (word,)
            if path not in load_commands():
                return word
    return None


def list_calls(text):
    """Yield the words after each `blixard`, and inline code such as `map --json`."""
    for call in CALL.finditer(text):
        before = text[text.rfind("\n", 0, call.start()) + 1 : call.start()]
        if BEFORE_CALL.search(before) or call[1].partition(" ")[0] in COMMANDS:
            yield call[1]
    for code in re.findall(r"`([a-z]+ [^`\n]*)`", text):
        if code.split()[0] in COMMANDS:
            yield code


@functools.cache
def read_joined(path):
    """Return a file's text with continued commands, string literals and inline code on one line."""
    text = re.sub(r"\\\n *", "", path.read_text())
    if path.suffix == ".md":
        return re.sub(r"(?s)```.*?```|(`[^`]+`)", lambda code: " ".join(code[1].split()) if code[1] else code[0], text)
    return re.sub(r'"(?<!"")\n +[rf]*"(?!")', "", text)


def list_sources():
    return [path for pattern in PATTERNS for path in ROOT.glob(pattern)]


@pytest.mark.parametrize(
    ("text", "unknown"),
    [
        ("Use `blixard map --warm=keep --unique-key K`.", "--unique-key"),
        ("Use `schedule add --delay 1h`.", "--delay"),
        ("blixard --server URL token destroy ci", "destroy"),
        ('hint=f"run `blixard resubmit {job.id}`"', "resubmit"),
        ("$ blixard run --name 'a --b' -- ls --color", None),
    ],
)
def test_mistakes_are_found(text, unknown):
    assert [find_unknown(call) for call in list_calls(text)] == [unknown]


def test_commands_and_their_options_exist():
    texts = {str(path.relative_to(ROOT)): read_joined(path) for path in PAGES + list_sources()}
    texts |= {f"the help of {path}": command.epilog or "" for path, command in load_commands().items()}
    calls = [(name, call) for name, text in texts.items() for call in list_calls(text)]
    assert len(calls) > 1000
    unknown = [f"{name}: {word} in {call}" for name, call in calls if (word := find_unknown(call))]
    assert not unknown, "\n".join(unknown)


def test_options_without_a_command_exist():
    known = FOREIGN_OPTIONS.union(*map(get_options, load_commands()))
    named = [(path, code) for path in PAGES for code in re.findall(r"`(--[^`\n]*)`", read_joined(path))]
    advice = re.compile(r" --(?:(?<=use --)|(?<=pass --)|(?<=add --)|(?<=with --)|(?<=or --))\S+")
    named += [(path, code) for path in list_sources() for code in advice.findall(read_joined(path))]
    options = [(path, OPTION.match(word)) for path, code in named for word in code.split() if word.startswith("--")]
    unknown = {f"{path.name}: {option[0]}" for path, option in options if option and option[0] not in known}
    assert not unknown, "\n".join(sorted(unknown))
