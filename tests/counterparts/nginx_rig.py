"""nginx of the distribution in front of a server, as it comes: its workers run as another user."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from tests.ports import hold_ports
from tests.support.processes import answers
from tests.waiting import until

_MAIN = """
daemon off;
user {user};
pid {directory}/pid;
error_log {directory}/errors;
events {{ }}
http {{
    access_log off;
    client_body_temp_path {directory}/bodies;
    proxy_temp_path {directory}/answers;
    fastcgi_temp_path {directory}/unused;
    uwsgi_temp_path {directory}/unused;
    scgi_temp_path {directory}/unused;
    {sites}
}}
"""


def make_command(directory: Path, sites: str, user: str) -> list[str | Path]:
    """Write a configuration with ``sites`` in its `http` block, and return the command that serves it."""
    program = shutil.which("nginx", path="/usr/sbin:/usr/bin:/sbin")
    assert program, "nginx is missing: run make setup-host"
    (directory / "conf").write_text(_MAIN.format(user=user, directory=directory, sites=sites))
    return [program, "-p", directory, "-c", directory / "conf"]


@contextmanager
def nginx(sites: Mapping[str, str], *, user: str = "nobody nogroup", shared: str = "") -> Iterator[dict[str, int]]:
    """Serve each site, which is the inside of its `server` block, and yield their ports by name. As root only.

    ``shared`` goes into the `http` block.
    """
    with hold_ports() as first, tempfile.TemporaryDirectory(prefix="nginx-") as place:
        ports = {name: first + number for number, name in enumerate(sites)}
        blocks = "".join(f"server {{ listen 127.0.0.1:{ports[name]}; {inside} }}\n" for name, inside in sites.items())
        directory = Path(place)
        directory.chmod(0o755)
        with subprocess.Popen(make_command(directory, shared + blocks, user), stderr=subprocess.PIPE) as process:
            try:
                _wait_for(ports.values(), process)
                yield ports
            finally:
                process.terminate()


def _wait_for(ports: Iterable[int], process: subprocess.Popen[bytes]) -> None:
    wanted = list(ports)
    until(lambda: process.poll() is not None or all(map(answers, wanted)), "nginx listens")
    assert process.stderr is not None
    assert process.poll() is None, process.stderr.read().decode()
