"""Runs ``blixard worker`` as a child of Celery's main process, and leaves the application's log lines as they are."""

from __future__ import annotations

import logging
import signal
import sys

from blixard.cli.main import main
from blixard.execution.backends.installed import app_log
from blixard.execution.backends.sandbox.kernel import die_with_parent
from blixard.platforms import IS_MACOS
from blixard.system.processes import watch_parent
from blixard.telemetry import LogStream, get_output_line


class _OutputHandler(logging.Handler):
    """Writes output unchanged. It omits failed attempts, because Celery logs its own failures."""

    def __init__(self) -> None:
        super().__init__()
        self._stream = LogStream(sys.stderr.fileno(), "{} lines could not be written".format)

    def emit(self, record: logging.LogRecord) -> None:
        line = get_output_line(record)
        if line is not None:
            self._stream.write(f"{line}\n")
        elif record.levelno == logging.WARNING:
            logging.getLogger().handle(record)


if __name__ == "__main__":
    _parent = int(sys.argv.pop(1))
    die_with_parent(signal.SIGKILL, _parent)
    if IS_MACOS:
        watch_parent(_parent)
    _logger = logging.getLogger(app_log.__name__)
    _logger.addHandler(_OutputHandler())
    _logger.setLevel(logging.INFO)
    _logger.propagate = False
    main()
