"""Results that E2B's clients expect beyond the display protocol: chart data, table columns and saved images."""

from __future__ import annotations

import contextlib
import datetime as dt
import functools
import os
import sys
import warnings
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

import msgspec

from blixard.domain.cell import CHART_TYPE, COLUMNS_TYPE
from blixard.domain.rules.limits import MAX_CELL_RESULT_BYTES
from blixard.sandboxes.agent.notebook.charts import count_points, describe_figure

MAX_VALUES = 100_000
MAX_SAVED_IMAGES = 10
"""How many of the images that one cell saves are also displayed."""


class ExtraResults:
    """Produces these results once ``is_enabled`` is set. It is also the import hook that adapts Pillow."""

    def __init__(self, display: Callable[..., None]) -> None:
        self._display = display
        self.is_enabled = False
        self.start_cell()

    def start_cell(self) -> None:
        self._saved = 0
        self._budget = MAX_CELL_RESULT_BYTES // 4  # the rest is left for text and images

    def describe(self, value: Any) -> dict[str, str]:  # Only cells import the value's class.
        """Return the data of a figure or data frame by media type. If that fails, explain why on stderr."""
        if not self.is_enabled:
            return {}
        try:
            with warnings.catch_warnings(action="ignore"):
                if is_instance(value, "matplotlib.figure", "Figure"):
                    return {CHART_TYPE: self._encode(describe_figure, value, count_points(value))}
                if is_instance(value, "pandas", "DataFrame"):
                    return {COLUMNS_TYPE: self._encode(_get_columns, value, value.size)}
        except Exception as error:  # noqa: BLE001 -- the value is still displayed
            print(f"[the result omits the data of this {type(value).__name__}: {error}]", file=sys.stderr)
        return {}

    def _encode(self, extract: Callable[[object], object], value: object, count: int) -> str:
        if count > MAX_VALUES:
            raise ValueError(f"it has more than {MAX_VALUES} values")
        data = msgspec.json.encode(extract(value), enc_hook=_to_builtin)
        if len(data) > self._budget:
            raise ValueError("the cell's data is too large")
        self._budget -= len(data)
        return data.decode()

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        del target
        spec = PathFinder.find_spec(name, path) if name == "PIL.Image" else None
        if spec is not None and spec.loader is not None:
            spec.loader.exec_module = functools.partial(self._load_pillow, spec.loader.exec_module)  # type: ignore[method-assign]  # this loader serves one module
        return spec

    def _load_pillow(self, load: Callable[..., None], module: Any) -> None:
        load(module)
        save, pid = module.Image.save, os.getpid()

        @functools.wraps(save)
        def save_and_display(image: object, fp: object, *args: object, **kwargs: object) -> None:
            save(image, fp, *args, **kwargs)
            # Libraries save through Pillow too: a figure would appear twice.
            is_cell = sys._getframe(1).f_globals.get("__name__") == "__main__" and os.getpid() == pid  # noqa: SLF001 -- no public API
            if self.is_enabled and is_cell and isinstance(fp, str | os.PathLike) and self._saved < MAX_SAVED_IMAGES:
                self._saved += 1
                self._display(image)

        module.Image.save = save_and_display
        module.Image.show = lambda image, *_, **__: self._display(image)


def is_instance(value: object, module: str, name: str) -> bool:
    """Check a value's class without importing its module."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _get_columns(frame: Any) -> object:
    cells = frame.astype(object).where(frame.notna(), None)
    return {str(name): column.tolist() for name, column in cells.items()}


def _to_builtin(value: Any) -> object:
    with contextlib.suppress(AttributeError):  # neither a timestamp nor a NumPy value
        return value.isoformat() if isinstance(value, dt.date) else value.tolist()
    return str(value)
