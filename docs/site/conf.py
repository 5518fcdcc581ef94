"""Sphinx configuration of the documentation site, which `make docs` builds.

The source directory is the repository's root, so a relative link works both in the site and in a checkout. The pages
are plain Markdown; only the navigation is defined here. A page that is missing from it fails the build.
"""

import re
import sys
from pathlib import Path

from sphinx.application import Sphinx

LINK = re.compile(r"\[(?P<text>[^\]]+)\]\((?P<target>[^)#:\s]+)\)")


def how_to(names: str) -> list[str]:
    return [f"docs/how-to/{name}" for name in names.split()]


NAVIGATION = {
    "Getting started": ["docs/tutorial", *how_to("choose install troubleshooting"), "docs/comparison"],
    "Concepts": ["docs/concepts/*"],
    "Jobs": how_to(
        "retries incidents schedules unique limits inside-a-job steps workflows long-runs batch-inference testing"
    ),
    "Sandboxes and agents": how_to("packages grants secrets sandboxes agents e2b wasm microvms"),
    "Operations": how_to(
        "production data-directory dashboard workers tokens-and-tls teams sign-in service containers proxies "
        "cluster backup upgrade"
    ),
    "Integrations": how_to(
        "django fastapi-and-flask installed-apps "
        "middleware named-jobs executor from-celery convert-celery triggers webhooks events object-store"
    ),
    "Reference": ["docs/reference/*", "CONFIGURATION"],
    "Project": ["PROMISES", "CHANGELOG", "SECURITY", "CONTRIBUTING", "docs/architecture", "tests/**"],
    "Design notes": ["src/**"],
}

project = html_title = "Blixard"
root_doc = "README"
sys.path.insert(0, str(Path(__file__).parent))
extensions = ["myst_parser", "python_reference"]
autodoc_member_order = "groupwise"
autodoc_preserve_defaults = True
default_role = "code"  # docstrings quote commands with single backticks
python_maximum_signature_line_length = 100
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"
include_patterns = ["*.md", "docs/**.md", "src/**.md", "tests/*.md", "tests/compat/README.md"]
exclude_patterns = ["docs/how-to/ubuntu.md"]  # only a pointer, for the error messages of earlier releases
myst_heading_anchors = 4
highlight_language = "text"
smartquotes = False  # would turn the dashes of --option into a typographic dash
suppress_warnings = ["misc.highlighting_failure"]  # abbreviated examples are not valid JSON or TOML

html_theme = "furo"
html_extra_path = ["index.html"]
html_copy_source = False
html_show_copyright = False


def add_navigation(_app: Sphinx, page: str, source: list[str]) -> None:
    if page == root_doc:
        for caption, pages in NAVIGATION.items():
            source[0] += "\n".join(
                ["\n```{toctree}", f":caption: {caption}", ":glob:", ":hidden:", "", *pages, "```\n"]
            )


def unlink_directories(app: Sphinx, page: str, source: list[str]) -> None:
    """Replace each link to a directory with its text and path, because the site has no directory listings."""

    def replace(link: re.Match[str]) -> str:
        target = ((app.srcdir / page).parent / link["target"]).resolve()
        if not target.is_dir():
            return link[0]
        path = f"`{target.relative_to(app.srcdir)}/`"
        return path if link["text"].strip("`/") == path.strip("`/") else f"{link['text']} ({path})"

    source[0] = LINK.sub(replace, source[0])


def setup(app: Sphinx) -> None:
    app.connect("source-read", unlink_directories)
    app.connect("source-read", add_navigation)
