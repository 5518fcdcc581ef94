"""The Jinja2 environment, with autoescaping and strict handling of undefined names."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from pathlib import Path

from jinja2 import Environment, FunctionLoader, StrictUndefined

from blixard import __version__
from blixard.protocol import routes
from blixard.server.dashboard import filters

FOLDER = Path(__file__).parent / "templates"

MENU = (
    (
        ("", "Overview"),
        ("problems", "Problems"),
        ("jobs", "Jobs"),
        ("batches", "Batches"),
        ("schedules", "Schedules"),
        ("triggers", "Triggers"),
        ("functions", "Functions"),
        ("queues", "Queues"),
    ),
    (
        ("sandboxes", "Sandboxes"),
        ("workers", "Workers"),
        ("cluster", "Cluster"),
        ("events", "Events"),
        ("settings", "Settings"),
    ),
)
"""The navigation menu, as groups of (path below ``/ui/``, label) pairs."""
MENU_NEEDS = {"triggers": routes.TRIGGERS, "settings": routes.TOKENS}
"""The operation without which a page has nothing to show, so that the menu omits it."""


@functools.cache
def load_templates(assets: str) -> Templates:
    """Return the templates, loading them on first use. ``assets`` is the hash in the URLs of static files."""
    return Templates(assets)


class Templates:
    def __init__(self, assets: str) -> None:
        self._environment = Environment(
            loader=FunctionLoader(_read_all().get),
            autoescape=True,
            undefined=StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            auto_reload=False,
            finalize=filters.make_visible,
        )
        self._environment.filters |= filters.FILTERS
        self._environment.globals |= {"assets": assets, "version": __version__, "menu": MENU, "menu_needs": MENU_NEEDS}
        self._environment.globals["ui"] = self._environment.get_template("parts.html").module

    def render(self, name: str, values: Mapping[str, object]) -> str:
        return self._environment.get_template(name).render(values)


def _read_all() -> dict[str, tuple[str, str, None]]:
    """Read all templates up front, since files replaced by an upgrade would not match this process's code."""
    return {path.name: (path.read_text(encoding="utf-8"), str(path), None) for path in FOLDER.rglob("*.html")}
