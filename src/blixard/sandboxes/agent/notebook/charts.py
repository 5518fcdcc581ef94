"""Describe a rendered matplotlib figure as data, in the format of E2B's ``Result.chart``.

Only cells import matplotlib, so its objects are typed as ``Any``.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Iterable
from typing import Any

Chart = dict[str, object]
_UNIT = re.compile(r"(?:\s\(|\[)([^][()]+)[])]")


def count_points(figure: Any) -> int:
    return sum(len(points) for axes in figure.axes for _, points in (*_get_lines(axes), *_get_markers(axes)))


def describe_figure(figure: Any) -> Chart | None:
    charts = [_describe_axes(axes) for axes in figure.axes if axes.get_label() != "<colorbar>"]
    if len(charts) > 1:
        return {"type": "superchart", "title": figure.get_suptitle() or None, "elements": charts}
    return next(iter(charts), None)


def _describe_axes(axes: Any) -> Chart:
    chart: Chart = {"type": "unknown", "title": axes.get_title() or None, "elements": []}
    if axes.name != "rectilinear":
        return chart
    if wedges := _select(axes.patches, "Wedge"):
        slices = [
            {"label": each.get_label(), "angle": round(float(each.theta2 - each.theta1), 4), "radius": float(each.r)}
            for each in wedges
        ]
        return chart | {"type": "pie", "elements": slices}
    return chart | (_describe_bars(axes) or _describe_boxes(axes) or _describe_points(axes))


def _select(artists: Iterable[Any], class_name: str) -> list[Any]:
    return [artist for artist in artists if type(artist).__name__ == class_name]


def _get_series_name(artist: Any, default: str) -> str:
    label = artist.get_label()
    return default if not label or label.startswith("_") else str(label)


def _describe_labels(x_axis: Any, y_axis: Any) -> Chart:
    chart: Chart = {}
    for name, axis in (("x", x_axis), ("y", y_axis)):
        unit = _UNIT.search(label := axis.get_label_text())
        chart |= {f"{name}_label": label or None, f"{name}_unit": unit and unit[1]}
    return chart


def _get_scale(axis: Any) -> str:
    locator = type(axis.get_major_locator()).__module__
    if locator == "matplotlib.dates" or getattr(axis, "freq", None) is not None:
        return "datetime"
    return "categorical" if type(axis.get_units()).__name__ == "UnitData" else str(axis.get_scale())


def _to_values(axis: Any, positions: Iterable[float]) -> list[float | str]:
    """Convert coordinates back to the dates, categories or numbers that were plotted."""
    scale, numbers = _get_scale(axis), map(float, positions)
    if scale == "datetime":
        return [_format_date(axis, number) if math.isfinite(number) else number for number in numbers]
    if scale != "categorical":
        return [*numbers]
    names = {number: name for name, number in axis.get_units()._mapping.items()}  # noqa: SLF001 -- no public API
    return [str(names[number]) if number in names else number for number in numbers]


def _format_date(axis: Any, number: float) -> str:
    if getattr(axis, "freq", None) is not None:  # pandas plots a regular time series in periods
        return str(sys.modules["pandas"].Period(ordinal=int(number), freq=axis.freq).start_time.isoformat())
    return str(sys.modules["matplotlib.dates"].num2date(number).replace(tzinfo=None).isoformat())


def _name_positions(axis: Any, positions: list[float]) -> list[str]:
    """Return the categories of bars or boxes. Grouped bars stand beside the tick that names them."""
    if type(axis.get_major_locator()).__name__ in {"FixedLocator", "StrCategoryLocator"}:
        ticks = {at: label.get_text() for at, label in zip(axis.get_ticklocs(), axis.get_ticklabels(), strict=False)}
        if len(ticks) >= len(positions):
            return [min((abs(at - position), name) for at, name in ticks.items())[1] for position in positions]
    values = _to_values(axis, (round(position, 9) for position in positions))
    return [value if isinstance(value, str) else f"{value:.12g}" for value in values]


def _describe_bars(axes: Any) -> Chart:
    if not (groups := _select(axes.containers, "BarContainer")):
        return {}
    along, both = int(groups[0].orientation == "horizontal"), (axes.xaxis, axes.yaxis)
    bars = []
    for number, group in enumerate(groups):
        labels = _name_positions(both[along], [bar.get_center()[along] for bar in group])
        bars += [
            {"label": label, "group": _get_series_name(group, f"Group {number}"), "value": float(value)}
            for label, value in zip(labels, group.datavalues, strict=True)
        ]
    return {"type": "bar", "elements": bars, **_describe_labels(both[along], both[1 - along])}


def _describe_boxes(axes: Any) -> Chart:
    """Recognize each box by its consecutive lines: two whiskers, two caps and the median, then mean and outliers."""
    lines, both = _get_lines(axes), (axes.xaxis, axes.yaxis)
    for along, across in ((0, 1), (1, 0)):
        boxes = []
        for start in range(len(lines) - 4):
            low, high, *_, median = parts = [points for _, points in lines[start : start + 5]]
            if (
                any(len(points) != 2 for points in parts)
                or len({*low[:, along], *high[:, along]}) != 1
                or [{*cap[:, across]} for cap in parts[2:4]] != [{low[1, across]}, {high[1, across]}]
            ):
                continue
            values = [float(point[across]) for point in (low[1], low[0], median[0], high[0], high[1])]
            markers = [points for line, points in lines[start + 5 : start + 7] if line.get_linestyle() == "None"]
            outliers = [
                float(y) for points in markers[-1:] for y in points[:, across] if not values[0] <= y <= values[4]
            ]
            box = dict(zip(("min", "first_quartile", "median", "third_quartile", "max"), values, strict=True))
            boxes.append({"label": _name_positions(both[along], [low[0, along]])[0], "outliers": outliers, **box})
        if boxes:
            return {"type": "box_and_whisker", "elements": boxes, **_describe_labels(both[along], both[across])}
    return {}


def _get_lines(axes: Any) -> list[tuple[Any, Any]]:
    """Return the plotted lines and their points, without guides such as ``axhline``."""
    return [(line, line.get_xydata()) for line in axes.lines if line.get_transform() == axes.transData]


def _get_markers(axes: Any) -> list[tuple[Any, Any]]:
    return [(each, each.get_offsets()) for each in _select(axes.collections, "PathCollection")]


def _describe_points(axes: Any) -> Chart:
    markers = _get_markers(axes)
    series = [
        {
            "label": _get_series_name(artist, f"{'Group' if markers else 'Line'} {number}"),
            "points": [*zip(_to_values(axes.xaxis, points[:, 0]), _to_values(axes.yaxis, points[:, 1]), strict=True)],
        }
        for number, (artist, points) in enumerate((*markers, *_get_lines(axes)))
        if len(points)
    ]
    if not series:
        return {}
    chart = {"type": "scatter" if markers else "line", "elements": series, **_describe_labels(axes.xaxis, axes.yaxis)}
    for name, axis in (("x", axes.xaxis), ("y", axes.yaxis)):
        chart[f"{name}_scale"] = _get_scale(axis)
        chart[f"{name}_ticks"] = _to_values(axis, axis.get_ticklocs())
        chart[f"{name}_tick_labels"] = [label.get_text() for label in axis.get_ticklabels()]
    return chart
