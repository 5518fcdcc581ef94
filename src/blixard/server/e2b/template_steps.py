"""Translate the steps of an E2B template into an image's commands and packages."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence

import msgspec
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from blixard.domain.identifiers.ids import new_id
from blixard.domain.image import Image, parse_packages
from blixard.errors import InvalidRequest, NotSupportedHere
from blixard.server.e2b.template_context import HOME, TemplateContext, has_saved_home
from blixard.server.e2b.template_scripts import PROVISION, make_copy_script, make_provision_script, make_user_script

_HOMES = {"root": "/root", "user": HOME}


class TemplateStep(msgspec.Struct, frozen=True, rename="camel"):
    type: str
    args: tuple[str, ...] = ()
    files_hash: str = ""
    force: bool = False


class StepTranslator:
    """Adds steps to the image ``parent``. ``uploads`` holds the tar archives of ``COPY`` steps, by hash."""

    def __init__(self, parent: Image, uploads: Mapping[str, bytes]) -> None:
        self._parent = parent
        self._uploads = uploads
        inherited = parent.commands[: -1 if has_saved_home(parent) else None]
        self._commands = [command for command in inherited if not command.startswith(PROVISION)]
        self._installs: list[tuple[str, list[str]]] = []
        """The latest ``pip install`` commands and their packages. Unless another command follows, uv installs these."""
        self._has_own_exports = False
        self.context = TemplateContext.of(parent)

    def translate(self, steps: Sequence[TemplateStep], *, skips_cache: bool) -> Image:
        """Return the image. Raises ``NotSupportedHere`` or ``InvalidRequest`` for a step that cannot be applied."""
        for step in steps:
            self._add(step)
        if self._parent.base is None and (self._commands or self.context.start or self.context.ready):
            raise NotSupportedHere(
                "this template uses the server's system image, which supports only pip_install",
                hint="start from a container image, for example with from_python_image()",
            )
        packages = list(self._parent.packages)
        for _, later in self._installs:
            packages = [*(_unpin(text) if is_replaced(text, later) else text for text in packages), *later]
        commands: tuple[str, ...] = ()
        if self._parent.base is not None and (self._commands or self.context != TemplateContext()):
            unique = new_id("build") if skips_cache or any(step.force for step in steps) else ""
            provision = make_provision_script(self._parent.hosts, self._commands)
            commands = (provision, *self._commands, self.context.to_command(unique))
        return msgspec.structs.replace(self._parent, commands=commands, packages=tuple(packages))

    def _add(self, step: TemplateStep) -> None:
        context = self.context
        match step.type, step.args:
            case "RUN", (script, *user):
                command = self._wrap(script, script, *user[:1])
                needs_pip = self._has_own_exports or any(
                    re.match("export (PIP_|PATH=.*env)", x) for x in context.exports
                )
                if not needs_pip and (packages := _find_packages(script)):
                    self._installs.append((command, packages))
                else:
                    self._commands += [*(install for install, _ in self._installs), command]
                    self._installs.clear()
            case "COPY", (source, target, _, mode) if step.files_hash in self._uploads:
                script = make_copy_script(self._uploads[step.files_hash], source, target, mode)
                self._commands.append(self._wrap(f"copy {source}", script))
            case "WORKDIR", (directory,):
                start = context.directory or _HOMES.get(context.user, f"/home/{context.user}")
                context.directory = "/" + posixpath.normpath(posixpath.join(start, directory)).lstrip("/")
                if self._parent.base is not None:
                    self._commands.append(f"mkdir -p {shlex.quote(context.directory)}")
            case "USER", (name,):
                context.user = _check_user(name)
                if context.user not in _HOMES:
                    self._commands.append(make_user_script(context.user))
            case "ENV", pairs if len(pairs) % 2 == 0 and all(name.isidentifier() for name in pairs[::2]):
                self._has_own_exports = True
                for name, value in zip(pairs[::2], pairs[1::2], strict=True):
                    escaped = re.sub(r'["`\\]', r"\\\g<0>", value)  # as in a Dockerfile, $NAME is expanded
                    context.exports.append(f'export {name}="{escaped}"')
            case _:
                raise NotSupportedHere(f"the template step {step.type[:40]} {step.args!s:.100} is not supported")

    def _wrap(self, title: str, script: str, user: str = "") -> str:
        """Return the command of a step. Its first line appears in progress and errors."""
        user = _check_user(user or self.context.user)
        home = _HOMES.get(user) or f"$(grep -m1 '^{user}:' /etc/passwd | cut -d: -f6)"
        check = f'[ -n "$HOME" ] || {{ echo "the template has no user {user}" >&2; exit 1; }}; mkdir -p "$HOME"'
        return f"# {' '.join(title.split()):60.60}\nexport HOME={home}\n{check}\n{self.context.wrap(script)}"


def _check_user(user: str) -> str:
    """Return the name in ``USER[:GROUP]``. A user only selects a home directory, so most numbers mean ``user``."""
    name = user.partition(":")[0]
    if not re.fullmatch(r"\w[\w.-]{0,31}", name, re.ASCII):
        raise InvalidRequest(f"{user[:40]!r} is not a valid user name")
    return "root" if name == "0" else "user" if name.isdecimal() else name


def is_replaced(earlier: str, later: Iterable[str]) -> bool:
    """Return whether installing the requirements ``later`` may select a version that ``earlier`` excludes."""
    old = Requirement(earlier)
    pins = [each.version for each in old.specifier if each.operator == "==" and "*" not in each.version]
    return any(
        canonicalize_name(new.name) == canonicalize_name(old.name)
        and (new.url or (new.specifier and not (pins and new.specifier.contains(pins[0], prereleases=True))))
        for new in map(Requirement, later)
    )


def _unpin(text: str) -> str:
    requirement = Requirement(text)
    return f"{requirement.name}[{','.join(sorted(requirement.extras))}]".removesuffix("[]")


def _find_packages(script: str) -> list[str]:
    """Return the requirements of a plain ``pip install``, and nothing for any other script."""
    try:
        words = shlex.split(script)
        is_install = words[:2] == ["pip", "install"] and "\n" not in script.strip()
        return [line.text for line in parse_packages(words[2:])] if is_install else []
    except ValueError, InvalidRequest:
        return []
