"""Show the progress of a guest image build on standard error: a bar on a terminal, otherwise one line per step."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator

lazy from rich.console import Console
lazy from rich.progress import BarColumn, TaskProgressColumn, TextColumn, TimeElapsedColumn
lazy from rich.progress import Progress as ProgressBar

from blixard.cli.output import note, rich_text
from blixard.execution.vm.image.builder import BuildStep, Progress


@contextlib.contextmanager
def show_build(*, quiet: bool) -> Iterator[Progress]:
    """Yield the progress callback for ``ImageBuilder.build``. Nothing is shown if the image already exists."""
    if quiet:
        yield lambda step: None
    elif sys.stderr.isatty() and os.environ.get("TERM") != "dumb":
        with _progress_bar() as show:
            yield show
    else:
        yield _print_step


def _print_step(step: BuildStep) -> None:
    note(f"[{step.done:4.0%}] {step.text}")


@contextlib.contextmanager
def _progress_bar() -> Iterator[Progress]:
    console = Console(stderr=True, highlight=False, no_color=bool(os.environ.get("NO_COLOR")) or None)
    columns = (BarColumn(), TaskProgressColumn(), TimeElapsedColumn(), TextColumn("{task.description}"))
    with ProgressBar(
        *columns, console=console, transient=True, redirect_stdout=False, redirect_stderr=False
    ) as progress:
        task = progress.add_task("", total=1.0, visible=False)

        def show(step: BuildStep) -> None:
            progress.update(task, completed=step.done, description=rich_text(step.text).markup, visible=True)

        yield show
