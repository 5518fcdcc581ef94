"""`map --keep-order`."""

import contextlib

import msgspec

from blixard.cli.run import ordered_lines
from tests.unit.cli.fake_client import FakeClient


def test_results_follow_the_list(shell, here, monkeypatch):
    read_page = FakeClient.batch_results

    async def read_reversed(*args, **kwargs):
        page = await read_page(*args, **kwargs)
        return msgspec.structs.replace(page, results=page.results[::-1])

    def list_inputs(*options):
        return [line[0] for line in shell.run("map", *options, "facts.py:measure", "list.txt").out.splitlines()]

    monkeypatch.setattr(FakeClient, "batch_results", read_reversed)
    (here / "list.txt").write_text("a\nb\nc\n")
    assert list_inputs("--keep-order") == ["a", "b", "c"]
    assert list_inputs() == ["c", "b", "a"]
    assert list_inputs("-k") == ["a", "b", "c"]


def test_lines_wait_for_earlier_ones_and_come_in_blocks(monkeypatch):
    monkeypatch.setattr(ordered_lines, "BLOCK_BYTES", 2)
    with contextlib.closing(ordered_lines.OrderedLines(5)) as lines:
        for index, line in [(3, b"failed"), (2, b"c"), (1, b""), (3, b"d")]:
            lines.add(index, line)
        assert lines.take() == b""
        lines.add(0, b"a")
        assert list(iter(lines.take, b"")) == [b"ac", b"d"]
        lines.add(4, b"e")
        lines.add(0, b"retried")
        assert b"".join(iter(lines.take, b"")) == b"retriede"
