"""Translate the steps of an E2B template into an image's commands and packages."""

from __future__ import annotations

import base64
import posixpath
import re
import shlex
from collections.abc import Mapping, Sequence

import msgspec

from blixard.domain.identifiers.ids import new_id
from blixard.domain.image import Image, parse_packages
from blixard.errors import InvalidRequest, NotSupportedHere

HOME = "/home/user"
_SAVED_HOME = "/var/lib/e2b-home"
_SAVE_HOME = f"mkdir -p {HOME} /var/lib && mv {HOME} {_SAVED_HOME}"
"""The last command of a template. A sandbox has its own home directory, which would hide what the steps put there."""
RESTORE_HOME = ("cp", "-a", f"{_SAVED_HOME}/.", HOME)
_HOMES = {"root": "/root", "user": HOME}


class TemplateStep(msgspec.Struct, frozen=True, rename="camel"):
    type: str
    args: tuple[str, ...] = ()
    files_hash: str = ""
    force: bool = False


def has_saved_home(image: Image) -> bool:
    return bool(image.commands) and image.commands[-1].startswith(_SAVE_HOME)


class StepTranslator:
    """Adds steps to the image ``parent``. ``uploads`` holds the tar archives of ``COPY`` steps, by hash."""

    def __init__(self, parent: Image, uploads: Mapping[str, bytes]) -> None:
        self._parent = parent
        self._uploads = uploads
        self._commands = list(parent.commands[: -1 if has_saved_home(parent) else None])
        self._installs: list[tuple[str, list[str]]] = []
        """The latest ``pip install`` commands and their packages. Unless another command follows, uv installs these."""
        self._exports: list[str] = []
        self._user = "user"
        self.directory = ""

    def translate(self, steps: Sequence[TemplateStep], *, skips_cache: bool) -> Image:
        """Return the image. Raises ``NotSupportedHere`` or ``InvalidRequest`` for a step that cannot be applied."""
        for step in steps:
            self._add(step)
        if self._commands and self._parent.base is None:
            raise NotSupportedHere(
                "this template uses the server's system image, which supports only pip_install",
                hint="start from a container image, for example with from_python_image()",
            )
        unique = f" # {new_id('build')}" if skips_cache or any(step.force for step in steps) else ""
        return msgspec.structs.replace(
            self._parent,
            commands=(*self._commands, _SAVE_HOME + unique) if self._commands else (),
            packages=(*self._parent.packages, *(name for _, packages in self._installs for name in packages)),
        )

    def _add(self, step: TemplateStep) -> None:
        match step.type, step.args:
            case "RUN", (script, *user):
                command = self._wrap(script, script, *user[:1])
                if not self._exports and (packages := _find_packages(script)):
                    self._installs.append((command, packages))
                else:
                    self._commands += [*(install for install, _ in self._installs), command]
                    self._installs.clear()
            case "COPY", (source, target, _, mode) if step.files_hash in self._uploads:
                script = _copy_script(self._uploads[step.files_hash], source, target, mode)
                self._commands.append(self._wrap(f"copy {source}", script))
            case "WORKDIR", (directory,):
                self.directory = posixpath.join(self.directory or _HOMES[self._user], directory)
                if self._parent.base is not None:
                    self._commands.append(f"mkdir -p {shlex.quote(self.directory)}")
            case "USER", (name,):
                self._user = _check_user(name)
            case "ENV", pairs if len(pairs) % 2 == 0 and all(name.isidentifier() for name in pairs[::2]):
                for name, value in zip(pairs[::2], pairs[1::2], strict=True):
                    escaped = re.sub(r'["`\\]', r"\\\g<0>", value)  # as in a Dockerfile, $NAME is expanded
                    self._exports.append(f'export {name}="{escaped}"')
            case _:
                raise NotSupportedHere(f"the template step {step.type[:40]} {step.args!s:.100} is not supported")

    def _wrap(self, title: str, script: str, user: str = "") -> str:
        """Return a command that runs the script in Bash if possible. Its first line appears in progress and errors."""
        home = _HOMES[_check_user(user or self._user)]
        directory = shlex.quote(self.directory or home)
        lines = (
            f"# {' '.join(title.split()):60.60}",
            f"export HOME={home}",
            *self._exports,
            f'mkdir -p {directory} && cd {directory} && exec "$(command -v bash || echo sh)" -c {shlex.quote(script)}',
        )
        return "\n".join(lines)


def _check_user(user: str) -> str:
    if user not in _HOMES:
        raise NotSupportedHere(f"template steps cannot run as the user {user[:40]!r}", hint="use root or user")
    return user


def _find_packages(script: str) -> list[str]:
    """Return the requirements of a plain ``pip install``, and nothing for any other script."""
    try:
        words = shlex.split(script)
        is_install = words[:2] == ["pip", "install"] and "\n" not in script.strip()
        return [line.text for line in parse_packages(words[2:])] if is_install else []
    except (ValueError, InvalidRequest):
        return []


def _copy_script(archive: bytes, source: str, target: str, mode: str) -> str:
    """Return a script that contains the archive, so that only the build's sandbox unpacks it."""
    if "**" in source:
        raise NotSupportedHere("copy does not support the pattern **", hint="copy the directory")
    pattern, quoted = re.sub(r"[^\w*?\[\]/.-]", r"\\\g<0>", source), shlex.quote(target)
    gzip = "z" if archive.startswith(b"\x1f\x8b") else ""
    return f"""set -e
files=$(mktemp -d)
echo {base64.b64encode(archive).decode()} | base64 -d | tar -x{gzip}of - -C "$files"
for source in "$files"/{pattern}; do
    {f'chmod -R {shlex.quote(mode)} "$source"' if mode else ""}
    if [ -d "$source" ]; then mkdir -p {quoted}; cp -RP "$source/." {quoted}
    else mkdir -p {shlex.quote(posixpath.dirname(target) or ".")}; cp -Pp "$source" {quoted}; fi
done
rm -rf "$files"
"""
