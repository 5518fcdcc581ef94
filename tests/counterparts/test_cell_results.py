"""The data of figures and data frames."""

import datetime as dt
import json

import pandas as pd
import pytest
from matplotlib.figure import Figure

from blixard.sandboxes.agent.notebook.results import MAX_VALUES, ExtraResults


@pytest.fixture
def axes():
    return Figure().subplots()


def describe(value):
    results = ExtraResults(print)
    assert results.describe(value) == {}
    results.is_enabled = True
    return next(map(json.loads, results.describe(value).values()), None)


def test_line_with_dates_and_categories(axes):
    axes.plot([dt.date(2026, 1, 1), dt.date(2026, 1, 9)], ["low", "high"], label="tide")
    axes.axhline(0)
    axes.set(title="Port", ylabel="Level (m)")
    chart = describe(axes.figure)
    assert [chart[name] for name in ("type", "title", "x_scale", "y_unit")] == ["line", "Port", "datetime", "m"]
    assert chart["elements"] == [
        {"label": "tide", "points": [["2026-01-01T00:00:00", "low"], ["2026-01-09T00:00:00", "high"]]}
    ]


def test_pandas_time_series(axes):
    pd.Series([4, 5, 6], pd.date_range("2026-01-01", periods=3, freq="MS")).plot(ax=axes)
    assert describe(axes.figure)["elements"][0]["points"][1] == ["2026-02-01T00:00:00", 5]


@pytest.mark.parametrize("kind", ["bar", "barh"])
def test_grouped_bars(axes, kind):
    pd.DataFrame({"in": [1, 2], "out": [3, -4]}, ["May", "June"]).plot(kind=kind, ax=axes)
    bars = [tuple(bar.values()) for bar in describe(axes.figure)["elements"]]
    assert bars == [("May", "in", 1), ("June", "in", 2), ("May", "out", 3), ("June", "out", -4)]


@pytest.mark.parametrize("options", [{}, {"patch_artist": True}, {"showmeans": True}])
def test_boxes(axes, options):
    axes.boxplot([[1, 2, 3, 4, 50], [5, 6, 7, 8, 9]], tick_labels=["a", "b"], **options)
    boxes = [tuple(box.values()) for box in describe(axes.figure)["elements"]]
    assert boxes == [("a", [50], 1, 2, 3, 4, 4), ("b", [], 5, 6, 7, 8, 9)]


def test_subplots():
    left, right, _ = (figure := Figure()).subplots(3)
    left.pie([3, 1], labels=["yes", "no"])
    figure.colorbar(right.scatter([1], [2], c=[3]))
    pie, scatter, empty = describe(figure)["elements"]
    assert [(each["label"], each["angle"]) for each in pie["elements"]] == [("yes", 270), ("no", 90)]
    assert (scatter["type"], scatter["elements"][0]["points"], empty["type"]) == ("scatter", [[1, 2]], "unknown")


def test_columns():
    frame = pd.DataFrame({1: [1.5, None], "at": pd.to_datetime(["2026-01-01", None])})
    assert describe(frame) == {"1": [1.5, None], "at": ["2026-01-01T00:00:00", None]}


@pytest.mark.parametrize(("rows", "length"), [(MAX_VALUES + 1, 1), (5, 1 << 20)])
def test_large_data_is_omitted_with_a_note(capsys, rows, length):
    assert describe(pd.DataFrame({"a": ["x" * length] * rows})) is None
    assert "omits the data of this DataFrame" in capsys.readouterr().err
