"""Every option of a job, and its arguments, get text of the wrong type, depth and size on the command line."""

import itertools
import tracemalloc

import click
import pytest

from blixard.cli.error_report import USAGE
from blixard.cli.parsing.root import build_root
from tests.support.wrong_values import (
    MAX_REFUSAL,
    TEXT_VALUES,
    choose_cases,
    no_network,  # noqa: F401 -- a fixture
)

VALUES = {name: text for name, text in TEXT_VALUES.items() if "\0" not in text} | {"not UTF-8": "\udcff"}
"""An argument of a process cannot contain a null character."""
FORMS = ("{}", "x={}", "x:{}", "{}s")


def list_lines():
    """Yield command lines with a placeholder for the value."""
    root = build_root()
    for option in root.get_command(click.Context(root), "submit").params:
        if isinstance(option, click.Option) and not option.is_flag:
            yield from (("submit", f"{option.opts[0]}={form}", "facts.py:measure") for form in FORMS)
    yield from (("submit", target, "--", "{}") for target in ("facts.py:measure", "tool.wasm:add", "hello.py"))
    yield from (("submit", "{}"), ("submit", "{}.py"), ("submit", "facts.py:{}"), ("submit", "--{}"), ("{}",))


@pytest.mark.usefixtures("no_network")
def test_an_option_accepts_a_wrong_value_or_refuses_it_briefly(shell):
    faults = []
    for line, value in choose_cases(list(itertools.product(list_lines(), VALUES)), 150):
        said = shell.run(*(word.format(VALUES[value]) for word in line))
        if said.code not in {0, USAGE} or (said.code and len(said.err) > MAX_REFUSAL):
            faults.append(f"{' '.join(line)}: {value} exited with {said.code}: {said.err[:80]!r}")
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize("command", [("submit", "facts.py:measure"), ("signal", "job_1", "go")])
def test_deep_json_is_refused(shell, command):
    said = shell.run(*command, TEXT_VALUES["deeper than the stack"])
    assert (said.code, "MAX_JSON_DEPTH" in said.err) == (USAGE, True), said.err[:200]


def test_the_deepest_argument_is_accepted(shell):
    assert shell.run("submit", "facts.py:measure", "[" * 898 + "]" * 898).code == 0


@pytest.mark.parametrize("target", ["large.py", "large.py:run", "importer.py:run"])
def test_a_module_that_is_too_large_is_not_read(shell, here, target):
    (here / "importer.py").write_text("import large\n\ndef run():\n    pass\n")
    with (here / "large.py").open("w") as file:
        file.truncate(64 << 20)
    tracemalloc.start()
    try:
        said = shell.run("submit", target)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (said.code, "MAX_BUNDLE_BYTES" in said.err) == (USAGE, True), said.err
    assert peak < 32 << 20
