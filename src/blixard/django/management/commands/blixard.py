"""``manage.py blixard``."""

from __future__ import annotations

import argparse
import json
import os
import sys
from typing import Any  # Django passes all options.

from django import db
from django.core.management.base import BaseCommand, CommandError, CommandParser

from blixard.django.database import get_rows
from blixard.django.options import load_options
from blixard.django.project import PATH_VARIABLE
from blixard.domain.text.terminal_text import escape_controls
from blixard.errors import InvalidRequest
from blixard.sdk.installed.outbox import TABLE, decode_request

_APP = "blixard.django:app"
_APP_ARGUMENTS = {"serve": ["--app", _APP], "worker": ["--app", _APP], "deploy": [_APP]}


class Command(BaseCommand):
    help = (
        "Run this project's tasks with a server (serve) or for an existing one (worker), store its schedules and "
        "named jobs (deploy), or inspect the tasks that have not reached the server (outbox)."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("command", choices=[*_APP_ARGUMENTS, "outbox"])
        parser.add_argument("arguments", nargs=argparse.REMAINDER, help="See COMMAND --help.")

    def handle(self, *_: object, **options: Any) -> None:
        command = options["command"]
        parser = CommandParser(
            prog=f"manage.py blixard {command}",
            add_help=command == "outbox",
            allow_abbrev=False,
            called_from_command_line=getattr(self, "_called_from_command_line", None),
        )
        for applied in ("--settings", "--pythonpath"):  # Django has applied these, wherever they appear.
            parser.add_argument(applied, help=argparse.SUPPRESS)
        if command == "outbox":
            try:
                self._handle_outbox(parser, options["arguments"])
            except db.Error as error:
                reason, hint = str(error).partition("\n")[0], " Run `manage.py migrate`." * (TABLE in str(error))
                raise CommandError(f"Cannot read the outbox: {reason}.{hint}") from error
            return
        arguments = [command, *_APP_ARGUMENTS[command], *parser.parse_known_args(options["arguments"])[1]]
        os.environ[PATH_VARIABLE] = os.pathsep.join(map(os.path.abspath, sys.path))
        sys.stdout.flush()
        os.execv(sys.executable, [sys.executable, "-P", "-m", "blixard", *arguments])  # noqa: S606 -- unloads the project

    def _handle_outbox(self, parser: CommandParser, arguments: list[str]) -> None:
        databases = [backend.database for backend in load_options()]
        parser.description = "List the rows that wait for a relay or were rejected. Retry or delete rejected rows."
        parser.add_argument("action", nargs="?", choices=["list", "retry", "delete"], default="list")
        parser.add_argument("ids", nargs="*", metavar="ID", default=[], help="Select these rows.")
        parser.add_argument("--failed", action="store_true", help="Select all rejected rows.")
        parser.add_argument("--database", choices=databases, default=databases[0])
        parser.add_argument("--json", action="store_true", help="Print one JSON object per line.")
        options = parser.parse_intermixed_args(arguments)
        rows = get_rows(options.database)
        rows = rows.filter(id__in=options.ids) if options.ids else rows
        only_failed = options.failed or options.action != "list"  # A relay may be submitting any other row.
        rows = rows.exclude(error=None) if only_failed else rows
        if missing := options.ids and set(options.ids).difference(rows.values_list("id", flat=True)):
            raise CommandError(f"The outbox has no {'rejected ' * only_failed}row {', '.join(sorted(missing))}.")
        if options.action != "list":
            if not options.ids and not options.failed:
                raise CommandError(f"Name the rows to {options.action}, or pass --failed for all rejected rows.")
            count = rows.update(error=None) if options.action == "retry" else rows.delete()[0]
            verb = "retried" if options.action == "retry" else "deleted"
            self.stdout.write(json.dumps({verb: count}) if options.json else f"{count} {verb}")
            return
        for row in rows.iterator(chunk_size=100):
            name, created = _get_name(row.request), row.created_at.isoformat(timespec="seconds")
            if options.json:
                self.stdout.write(json.dumps({"id": row.id, "created_at": created, "name": name, "error": row.error}))
            else:
                self.stdout.write(escape_controls(f"{row.id}  {created}  {name or '-'}  {row.error or 'waiting'}"))
        if not options.json:
            self.stdout.write(f"{rows.filter(error=None).count()} waiting, {rows.exclude(error=None).count()} failed")


def _get_name(request: str) -> str | None:
    try:
        return decode_request(request).spec.name
    except InvalidRequest:
        return None
