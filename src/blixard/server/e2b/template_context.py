"""What a template stores besides its files: the user, directory and variables of its steps, and its start command."""

from __future__ import annotations

import contextlib
import re
import shlex

import msgspec

from blixard.domain.image import Image
from blixard.server.e2b.template_scripts import KEEP_PATH

HOME = "/home/user"
SAVED_HOME, SAVED_WORK = "/var/lib/e2b-home", "/var/lib/e2b-work"
_SAVE_HOME = f"mkdir -p {HOME} /var/lib && mv {HOME} {SAVED_HOME}"
"""Starts a template's last command. A sandbox has its own home directory, which would hide what the steps put there."""
_MARK = "\n# context "
_NOT_REPLACEABLE = re.compile(
    r"/?|/(home|mnt|tmp|usr|usr/local|var|var/lib)"
    r"|(/usr|/usr/local)?/(s?bin|lib\w*|etc|dev|proc|sys|run|var/run|home/user|home/job)(/.*)?"
)
_IN_WORK = re.compile(r"/(work|workspace|mnt/data)(/.*)?")


class TemplateContext(msgspec.Struct, omit_defaults=True):
    """Stored as a comment in the image's last command, so that it follows tags, snapshots and forks."""

    user: str = "user"
    directory: str = ""
    exports: list[str] = []
    start: str = ""
    ready: str = ""

    @classmethod
    def of(cls, image: Image | None) -> TemplateContext:
        if image is not None and has_saved_home(image):
            with contextlib.suppress(msgspec.DecodeError):  # release 0.3 stored none
                return msgspec.json.decode(image.commands[-1].rpartition(_MARK)[2], type=cls)
        return cls()

    @property
    def work_mount(self) -> str | None:
        """The directory that a sandbox replaces with a writable copy."""
        if found := _IN_WORK.fullmatch(self.directory):
            return f"/{found[1]}"
        return None if _NOT_REPLACEABLE.fullmatch(self.directory) else self.directory

    def to_command(self, comment: str) -> str:
        """Return the template's last command."""
        work = shlex.quote(self.work_mount or "")
        save = f" && mkdir -p {work} && {{ cp -al {work}/. {SAVED_WORK} || cp -a {work}/. {SAVED_WORK}; }}"
        return f"{_SAVE_HOME}{save if self.work_mount else ''} # {comment}{_MARK}{msgspec.json.encode(self).decode()}"

    def wrap(self, script: str) -> str:
        """Return a command that runs the script with the variables and directory, in a Bash login shell if possible."""
        directory = shlex.quote(self.directory) if self.directory else '"$HOME"'
        inner = "\n".join((*self.exports, f"mkdir -p {directory} && cd {directory} || exit", script))
        return f"""set -- {shlex.quote(inner)}
command -v bash >/dev/null || exec sh -c "$1"
export _BASE_PATH="$PATH"; exec bash -lc {shlex.quote(KEEP_PATH)}"; $1\""""


def has_saved_home(image: Image) -> bool:
    return bool(image.commands) and image.commands[-1].startswith(_SAVE_HOME)
