"""The shell scripts of a template's build. They need only a POSIX shell and the tools of BusyBox."""

from __future__ import annotations

import base64
import itertools
import posixpath
import re
import shlex
from collections.abc import Sequence

PROVISION = "# add the user `user`, sudo, curl and git"
_SUDO = """#!/bin/sh
[ "$(id -u)" = 0 ] || { echo 'sudo: sandboxes have root only with server.e2b_isolation=maximum' >&2; exit 1; }
while :; do case $1 in
    -E|-H|-n|--) shift;;
    -*) echo "sudo: the option $1 needs the package sudo, which the template lacks" >&2; exit 1;;
    *) exec env "$@";;
esac; done
"""
"""Stands in for sudo if it cannot be installed. Build steps already run as user 0."""
KEEP_PATH = """for _entry in ${PATH//:/ }; do [[ :$_BASE_PATH: == *:$_entry:* ]] || _added+=$_entry:; done
PATH=$_added$_BASE_PATH; unset _added _entry _BASE_PATH"""
"""Bash code that restores the base's PATH, which /etc/profile may have replaced, after what the profiles added."""


def make_provision_script(hosts: Sequence[str], commands: Sequence[str]) -> str:
    """Return a script that adds what E2B adds to every base, leaving room for the users that ``commands`` create."""
    creations = "\n".join(re.findall(r"\b(?:useradd|adduser|groupadd|addgroup)\b[^\n;&]*", "\n".join(commands)))
    user = "" if re.search(r"\suser\b", creations) else make_user_script("user", 900 if creations else 1000)
    mirrors = " ".join(f"-e {shlex.quote(host.rpartition(':')[0].lstrip('*'))}" for host in hosts if ":" in host)
    has_mirror = f"grep -rqsF {mirrors} /etc/apt/sources.list* /etc/apk/repositories" if mirrors else "false"
    return f"""{PROVISION}
{user}
missing=$(for name in sudo curl git; do command -v $name >/dev/null || echo $name; done)
if [ -n "$missing" ] && {has_mirror}; then
    if command -v apk; then apk add ca-certificates $missing
    else apt-get update; apt-get install -y --no-install-recommends ca-certificates $missing; fi
fi
command -v sudo || {{ mkdir -p /usr/bin; printf %s {shlex.quote(_SUDO)} >/usr/bin/sudo; chmod 755 /usr/bin/sudo; }}"""


def make_user_script(name: str, uid: int = 901) -> str:
    """Return a script that adds a user and a group with a validated name, unless they exist."""
    return f"""mkdir -p /etc
grep -qs '^{name}:' /etc/group || echo {name}:x:{uid}: >>/etc/group
grep -qs '^{name}:' /etc/passwd || echo {name}:x:{uid}:{uid}::/home/{name}:/bin/bash >>/etc/passwd"""


def make_copy_script(archive: bytes, source: str, target: str, mode: str) -> str:
    """Return a script that contains the archive, so that only the build's sandbox unpacks it.

    The client has already applied a pattern, so the directory above the first wildcard contains only its matches. They
    are copied into the directory ``target``, unless there is one match, as in ``copy("app-*.jar", "/app.jar")``.
    """
    parent = "/".join(itertools.takewhile(lambda part: not re.search(r"[*?\[{]", part), source.split("/")))
    pattern, quoted = re.sub(r"[^\w*?\[\]/.-]", r"\\\g<0>", source), shlex.quote(target)
    name, suffix = posixpath.basename(source), posixpath.splitext(target)[1]
    may_rename = "**" not in source and (not name.startswith("*") or bool(suffix and name.endswith(suffix)))
    gzip = "z" if archive.startswith(b"\x1f\x8b") else ""
    return f"""set -e
files=$(mktemp -d)
chmod 755 "$files"
echo {base64.b64encode(archive).decode()} | base64 -d | tar -x{gzip}of - -C "$files"
set -- "$files"/{pattern}
if {str(may_rename).lower()} && [ $# = 1 ] && [ -e "$1" ]; then source=$1
else source="$files"/{shlex.quote(parent)}; fi
{f'chmod -R {shlex.quote(mode)} "$source"' if mode else ""}
if [ -d "$source" ]; then mkdir -p {quoted}; cp -RP "$source/." {quoted}
else mkdir -p {shlex.quote(posixpath.dirname(target) or ".")}; cp -Pp "$source" {quoted}; fi
rm -rf "$files"
"""
