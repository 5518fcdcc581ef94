"""The ``%%kernel LANGUAGE`` magic, which runs a cell in a Jupyter kernel that the sandbox's image provides."""

from __future__ import annotations

import contextlib
import json
import os
import queue
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from typing import Any, cast

from blixard.domain.cell import LANGUAGE_ALIASES, CellError

START_SECONDS = 120.0
POLL_SECONDS = 0.1
_JAVASCRIPT = ("process.env[{0}] = {1};", "delete process.env[{0}];")
_ENVIRONMENT = {
    "javascript": _JAVASCRIPT,
    "typescript": _JAVASCRIPT,
    "r": ("Sys.setenv({0} = {1})", "Sys.unsetenv({0})"),
    "java": ("System.setProperty({0}, {1});", "System.clearProperty({0});"),
    "python": ("__import__('os').environ[{0}] = {1}", "__import__('os').environ.pop({0}, None)"),
}
"""The statements that set and remove a variable. Java cannot change its environment, so it gets properties."""
_FLUSHED = {"name": "stdout", "text": "\0flushed\0"}
_FLUSH_DENO = f"void globalThis.Deno.jupyter.broadcast('stream', {json.dumps(_FLUSHED)})"
"""Deno can report that it is idle before it has sent a cell's output. This message takes the same path as output."""
_COLOR = re.compile(r"\x1b\[[0-9;]*m")
ShowBundle = Callable[[object, bool], None]
"""Called with a MIME bundle, and whether it is the cell's value."""


class KernelError(Exception):
    """An error of a kernel or its code, for which a Python traceback would be meaningless."""

    def __init__(self, name: str, value: str, traceback: str = "") -> None:
        super().__init__(value)
        self.event = CellError(name, value, _COLOR.sub("", traceback) or f"{name}: {value}\n")


class Kernels:
    """The kernels of one context. Each starts on first use, and exits with the context."""

    def __init__(self, show: ShowBundle) -> None:
        self._show = show
        self._running: dict[str, _Kernel] = {}

    def run(self, language: str, code: str) -> None:
        """Run code in the kernel with this language or name. Raises ``KernelError``."""
        name = _find_kernel(LANGUAGE_ALIASES.get(language.lower(), language.lower()))
        with _defer_interrupts() as interrupts:
            if name in self._running and not self._running[name].manager.is_alive():
                self._running.pop(name).close()
                print(f"the variables of this context were lost: the kernel {name} exited", file=sys.stderr, flush=True)
            kernel = self._running[name] = self._running.get(name) or _Kernel(name)
            kernel.update_environment()
            if code.strip() and not interrupts:
                kernel.execute(code, self._show, interrupts)

    def close(self) -> None:
        while self._running:
            self._running.popitem()[1].close()


def _find_kernel(language: str) -> str:
    missing = f"this sandbox has no Jupyter kernel for {language!r}"
    try:
        from jupyter_client.kernelspec import KernelSpecManager
    except ImportError:
        raise KernelError("NoSuchKernel", f"{missing}; add the kernel and jupyter_client to its image") from None
    specs = KernelSpecManager().get_all_specs()
    names = {each["spec"]["language"].lower(): name for name, each in sorted(specs.items(), reverse=True)}
    if "typescript" in names:
        names.setdefault("javascript", names["typescript"])
    if language not in specs and language not in names:
        raise KernelError("NoSuchKernel", f"{missing} (available: {', '.join(sorted(names)) or 'none'})")
    return language if language in specs else names[language]


@contextlib.contextmanager
def _defer_interrupts() -> Iterator[list[int]]:
    """Collect interrupts and raise at the end, since an exception inside jupyter_client could lose a message."""
    interrupts: list[int] = []
    handler = signal.signal(signal.SIGINT, lambda number, _: interrupts.append(number))
    try:
        yield interrupts
    finally:
        signal.signal(signal.SIGINT, handler)
    if interrupts:
        raise KeyboardInterrupt


class _Kernel:
    def __init__(self, name: str) -> None:
        from jupyter_client.manager import KernelManager

        self.manager = cast("Any", KernelManager(kernel_name=name))  # The attributes of its provisioner vary.
        self._language = self.manager.kernel_spec.language.lower()
        self._is_deno = self.manager.kernel_spec.argv[0].endswith("deno")
        self._environment = {} if self._language == "java" else dict(os.environ)
        with tempfile.TemporaryFile() as log:
            self.manager.start_kernel(stdout=log, stderr=log, env={"NO_COLOR": "1", **os.environ})
            # The kernel has its own session, so it would survive if this interpreter were killed.
            self._watchdog = subprocess.Popen(
                ["/bin/sh", "-c", f"read line; kill -9 -{self.manager.provisioner.pid} 2>/dev/null"],
                stdin=subprocess.PIPE,
                start_new_session=True,
            )
            self._client = self.manager.blocking_client()
            self._client.start_channels(hb=False)
            try:
                self._client.wait_for_ready(timeout=START_SECONDS)
            except RuntimeError as error:
                self.close()
                output = os.pread(log.fileno(), 2000, 0).decode(errors="replace")
                raise KernelError("KernelDied", f"the kernel {name} did not start: {output or error}") from None

    def close(self) -> None:
        self._client.stop_channels()
        self._watchdog.communicate()
        self.manager.shutdown_kernel(now=True)

    def update_environment(self) -> None:
        """Apply the changes to this process's environment since the last cell."""
        old, new = self._environment, dict(os.environ)
        if old == new:
            return
        if self._language not in _ENVIRONMENT:
            raise KernelError("NotSupported", f"the environment of a {self._language} kernel cannot be changed")
        assign, remove = _ENVIRONMENT[self._language]
        statements = [assign.format(_quote(name), _quote(value)) for name, value in new.items() - old.items()]
        statements += [remove.format(_quote(name)) for name in old.keys() - new.keys()]
        self.execute("\n".join(statements), lambda *_: None, [])
        self._environment = new

    def execute(self, code: str, show: ShowBundle, interrupts: list[int]) -> None:
        requests, error = [self._client.execute(code, allow_stdin=False, stop_on_error=False)], None
        for kind, content in self._receive(self._client.get_iopub_msg, requests, interrupts):
            if content == _FLUSHED:
                break
            if kind == "stream":
                print(
                    content["text"], end="", file=sys.stderr if content["name"] == "stderr" else sys.stdout, flush=True
                )
            elif kind in {"execute_result", "display_data"} and content["data"]:
                show(content["data"], kind == "execute_result")
            elif kind == "error":
                error = KernelError(content["ename"], content["evalue"] or "", "\n".join(content["traceback"]))
            elif content.get("execution_state") == "idle" and len(requests) == 1:
                if not self._is_deno:
                    break
                requests.append(self._client.execute(_FLUSH_DENO, store_history=False))
        next(self._receive(self._client.get_shell_msg, requests[-1:], []))
        if error is not None:
            raise error

    def _receive(
        self, read: Callable[..., Mapping[str, Any]], requests: list[str], interrupts: list[int]
    ) -> Iterator[tuple[str, Mapping[str, Any]]]:  # Contents vary by message type.
        """Yield the type and content of a channel's messages about the requests, while forwarding interrupts."""
        forwarded = 0
        while True:
            if len(interrupts) > forwarded:
                forwarded = len(interrupts)
                self.manager.interrupt_kernel()
            try:
                message = read(timeout=POLL_SECONDS)
            except queue.Empty:
                if not self.manager.is_alive():
                    raise KernelError("KernelDied", "the kernel exited, and its variables were lost") from None
            else:
                if message["parent_header"].get("msg_id") in requests:
                    yield message["msg_type"], message["content"]


def _quote(text: str) -> str:
    """Return a string literal for any language in ``_ENVIRONMENT``."""
    return json.dumps(text, ensure_ascii=False)
