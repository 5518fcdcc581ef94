"""Lay out a job's tree as a layered graph, which runs from left to right. Lengths are in CSS pixels."""

from __future__ import annotations

import itertools
import re
import unicodedata

import msgspec

from blixard.domain.rules.limits import MAX_DRAWN_NODES
from blixard.domain.state_machine import JobState
from blixard.domain.text.quantities import format_duration
from blixard.domain.text.spec_text import is_named_by
from blixard.protocol.tree import JobTree, NodeKind, TreeNode
from blixard.server.dashboard.filters import word
from blixard.server.dashboard.page_request import url_quote

WIDTH, HEIGHT = 216, 46
"""The size of a box whose title has up to ``TITLE_COLUMNS`` characters."""
GAP = 48
ROW = HEIGHT + 14
CHARACTER_WIDTH = 8
CARD_WIDTH = 1040
"""Boxes grow with their titles until the graph is this wide."""
MARGIN = 10
TITLE_COLUMNS, DETAIL_COLUMNS = 23, 28
MAX_EDGES = 300
_RESULT = re.compile(r"results? of [^,)\]}]+")


class Box(msgspec.Struct, frozen=True, kw_only=True):
    """A drawn node. ``place`` is the path below ``/ui/`` that it links to."""

    node: TreeNode
    x: int
    y: int
    label: str
    title: str
    detail: str
    place: str


class Graph(msgspec.Struct, frozen=True, kw_only=True):
    """A laid-out job graph.

    ``after`` and ``follows`` are the SVG paths of the two types of edges. ``omitted`` is the number of jobs not shown.
    """

    columns: int
    box_width: int
    width: int
    height: int
    boxes: list[Box]
    after: str
    follows: str
    omitted: int


def lay_out(tree: JobTree) -> Graph | None:
    """Return the graph of a tree, or None if the tree is empty."""
    if not tree.nodes:
        return None
    nodes = sorted(tree.nodes[:MAX_DRAWN_NODES], key=lambda node: (node.level, node.position))
    columns = [list(column) for _, column in itertools.groupby(nodes, lambda node: node.level)]
    rows = max(map(len, columns))
    title_columns = _choose_title_columns(nodes, len(columns))
    box_width = WIDTH + (title_columns - TITLE_COLUMNS) * CHARACTER_WIDTH
    boxes: dict[str, Box] = {}
    for index, column in enumerate(columns):
        column.sort(key=lambda node: _mean_height(node, boxes))  # Sort to reduce edge crossings.
        # Center a short column, but keep it near the top of a tall graph, where it is visible without scrolling.
        top = MARGIN + max(0, min(rows, 7) - len(column)) * ROW // 2
        for row, node in enumerate(column):
            boxes[node.id] = _make_box(tree, node, MARGIN + index * (box_width + GAP), top + row * ROW, title_columns)
    after = [(boxes[name], box) for box in boxes.values() for name in box.node.after if name in boxes]
    follows = [(boxes[name], box) for box in boxes.values() for name in box.node.follows if name in boxes]
    return Graph(
        columns=len(columns),
        box_width=box_width,
        width=2 * MARGIN + len(columns) * (box_width + GAP) - GAP,
        height=2 * MARGIN + (rows - 1) * ROW + HEIGHT,
        boxes=list(boxes.values()),
        after=_build_edge_path(after[:MAX_EDGES], box_width),
        follows=_build_edge_path(follows[: max(0, MAX_EDGES - len(after))], box_width),
        omitted=tree.omitted + sum(sum(node.counts.values()) for node in tree.nodes[MAX_DRAWN_NODES:]),
    )


def _choose_title_columns(nodes: list[TreeNode], columns: int) -> int:
    """Return how many characters of a title are shown, given the number of the graph's columns."""
    longest = max(sum(map(_get_width, _get_title(node))) for node in nodes)
    spare = (CARD_WIDTH + GAP) // columns - GAP - WIDTH
    return max(TITLE_COLUMNS, min(longest, TITLE_COLUMNS + spare // CHARACTER_WIDTH, 2 * TITLE_COLUMNS))


def _get_label(node: TreeNode) -> str:
    return node.call if is_named_by(node.name, node.call) else node.name


def _get_title(node: TreeNode) -> str:
    return _RESULT.sub("…", _get_label(node))  # the edges show where results come from


def _get_width(char: str) -> int:
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1


def _mean_height(node: TreeNode, boxes: dict[str, Box]) -> float:
    heights = [boxes[name].y for name in (*node.after, *node.follows) if name in boxes]
    return sum(heights) / len(heights) if heights else 0.0


def _make_box(tree: JobTree, node: TreeNode, x: int, y: int, title_columns: int) -> Box:
    details = [node.state.word, *(["workflow"] if node.kind is NodeKind.WORKFLOW else [])]
    details += [] if node.duration is None else [format_duration(node.duration)]
    place = f"{'batches' if node.kind is NodeKind.MAP else 'jobs'}/{node.id}"
    if node.is_collapsed:
        state = node.state if node.state is JobState.FAILED or len(node.counts) == 1 else JobState.COMPLETED
        details = [f"{node.counts.get(state, 0):,} of {sum(node.counts.values()):,} {state.word}"]
    if node.kind is NodeKind.GROUP:
        parent = tree.id if tree.current is None else tree.parent
        place = "jobs?filter=" + url_quote(f"{f'parent:{parent} ' if parent else ''}name:{word(node.name)}")
    return Box(
        node=node,
        x=x,
        y=y,
        label=_truncate(_get_label(node), 2 * TITLE_COLUMNS),
        title=_truncate(_get_title(node), title_columns),
        detail="ignored: no longer called" if node.is_ignored else _truncate(", ".join(details), DETAIL_COLUMNS),
        place=place,
    )


def _truncate(text: str, columns: int) -> str:
    """Truncate a text to a width, since SVG has no ``text-overflow``."""
    widths = itertools.accumulate(map(_get_width, text))
    fitting = sum(width <= columns for width in widths)
    return text if fitting == len(text) else f"{text[: fitting - 1]}…"


def _build_edge_path(edges: list[tuple[Box, Box]], box_width: int) -> str:
    """Return a path of arrows. One that skips columns runs above the graph, and one that leads back is left out."""

    def curve(rise: int) -> str:
        return f"c{GAP // 2} 0 {GAP // 2 - 8} {rise} {GAP - 8} {rise}h8"

    parts = []
    for source, target in edges:
        start, end, skipped = source.y + HEIGHT // 2, target.y + HEIGHT // 2, target.x - source.x - box_width - GAP
        if skipped >= 0:
            line = f"{curve(2 - start)}h{skipped - GAP}{curve(end - 2)}" if skipped else curve(end - start)
            parts.append(f"M{source.x + box_width} {start}{line}m-6-4 5 4-5 4")
    return "".join(parts)
