"""Start a function or script in the Python of its image. Both ways begin in the sandbox, without privileges."""

from __future__ import annotations

import functools
import os
import site
import socket
import sys
from collections.abc import Callable
from typing import NoReturn

from blixard.execution.backends.executor.main import serve
from blixard.execution.backends.packets import create_memfd, read_memfd
from blixard.execution.backends.sandbox.plan import ImagePython
from blixard.execution.backends.zygote.messages import Launch, decode_launch, encode
from blixard.system.packet_socket import adopt_socket

_KEPT = frozenset({"__main__", "__mp_main__", "blixard", "msgspec"})
_BOUND_TO_PREFIX = ("sysconfig", "multiprocessing.spawn")
"""Standard modules that record the interpreter's paths when they are imported."""


def start(channel: socket.socket, launch: Launch, prepared: Callable[[Launch], int] | None = None) -> int:
    """Run the job's calls like ``serve``, with the image's packages. ``prepared`` runs an inherited executor."""
    python = launch.python
    assert python is not None
    if python.site_packages is None:
        _exec_image_python(python, channel, launch)
    _switch_packages(python, python.site_packages)
    return serve(channel, launch) if prepared is None else prepared(launch)


@functools.cache
def find_worker_state() -> tuple[frozenset[str], list[str]]:
    """Return the loaded modules that jobs in images must not see, and the standard library's paths.

    Call this before forking: the result is cached, and in a fork the scan would copy many memory pages.
    """
    kept = _KEPT | sys.stdlib_module_names
    modules = {name for name in sys.modules if name.partition(".")[0] not in kept}
    library = os.path.dirname(os.__file__)
    paths = [path for path in sys.path if path == library or path.endswith((".zip", "/lib-dynload"))]
    return frozenset({*modules, *_BOUND_TO_PREFIX}), paths


def _switch_packages(python: ImagePython, site_packages: str) -> None:
    """Replace the worker's packages in this fork of the zygote. This saves the start of an interpreter."""
    modules, paths = find_worker_state()
    for name in modules:
        sys.modules.pop(name, None)
    # The worker's .pth files may have installed import hooks.
    sys.meta_path[:] = [finder for finder in sys.meta_path if finder.__module__ not in modules]
    sys.path[:] = [*python.environment["PYTHONPATH"].split(":"), *paths]
    sys.executable = python.executable
    sys.prefix = sys.exec_prefix = python.environment["VIRTUAL_ENV"]
    site.PREFIXES[:] = [sys.prefix]
    site.addsitedir(site_packages, set(sys.path))


def _exec_image_python(python: ImagePython, channel: socket.socket, launch: Launch) -> NoReturn:
    """Replace this process with the image's Python, which takes over the channel in ``resume``."""
    descriptors = channel.fileno(), create_memfd(encode(launch))
    for descriptor in descriptors:
        os.set_inheritable(descriptor, True)
    program = f"from {__name__} import resume; resume{descriptors}"
    # As in the zygote, the job's own variables are set only after the interpreter has started.
    environment = {"LANG": "C.UTF-8", **python.environment}
    os.execve(python.executable, [python.executable, "-P", "-X", "utf8", "-c", program], environment)  # noqa: S606 -- inside the sandbox


def resume(channel: int, launch_file: int) -> NoReturn:
    launch = decode_launch(read_memfd(launch_file))
    os.close(launch_file)
    os.set_inheritable(channel, False)
    os._exit(serve(adopt_socket(channel), launch))
