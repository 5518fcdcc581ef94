"""The Python interpreter of a context. It runs cells in a shared namespace and sends back what they display."""

from __future__ import annotations

import ast
import asyncio
import atexit
import base64
import builtins
import contextlib
import fcntl
import importlib
import inspect
import io
import json
import linecache
import logging
import os
import random
import signal
import socket
import sys
import threading
import traceback
import types
from collections.abc import Callable, Coroutine
from multiprocessing import context
from pathlib import Path
from typing import Any, NoReturn

from blixard.domain.cell import CellError, Shown, encode_event
from blixard.domain.rules.limits import MAX_CELL_RESULT_BYTES, MAX_IMAGE_PIXELS
from blixard.execution.backends.executor.calls import format_traceback, safe_str
from blixard.execution.backends.executor.shutdown import finalize_process
from blixard.execution.backends.generators import seed_generators
from blixard.execution.backends.sandbox.kernel import close_all_except
from blixard.sandboxes.agent.child import raise_oom_score
from blixard.sandboxes.agent.messages import (
    CellOutput,
    ContextPython,
    ProgramEnded,
    Reconfigure,
    RunCell,
    decode_command,
    encode_frame,
    take_messages,
)
from blixard.sandboxes.agent.notebook.commands import dedent, run_magic, translate
from blixard.sandboxes.agent.notebook.display import IPythonStub
from blixard.sandboxes.agent.notebook.kernels import KernelError, Kernels
from blixard.sandboxes.agent.notebook.results import ExtraResults, is_instance

PACKAGE_DIR = f"{Path(__file__).parent}{os.sep}"
AGENT_FD = 3
"""File descriptor of the socket to the sandbox agent."""
FREE_FD = 100
"""File descriptors are first duplicated to this number or above, so that renumbering cannot clobber them."""
TEXT, PNG, JPEG = "text/plain", "image/png", "image/jpeg"
METHODS = {
    "text/html": "_repr_html_",
    "text/markdown": "_repr_markdown_",
    "text/latex": "_repr_latex_",
    "image/svg+xml": "_repr_svg_",
    "application/json": "_repr_json_",
    PNG: "_repr_png_",
    JPEG: "_repr_jpeg_",
}
"""Methods of the IPython display protocol, by media type."""
FIGURE_BACKEND = "blixard_figures"
"""A matplotlib backend that exists only in this process, so that a cell's subprocesses keep their own backend."""
FIGURE_MARGIN = 0.99
"""Safety factor, because rounding can make an image larger than its size in inches implies."""


def run_interpreter(agent_fd: int, output: int, errors: int, python: ContextPython | None = None) -> NoReturn:
    """Turn this process, a fork of the sandbox agent, into an interpreter. ``python`` is that of the image."""
    try:
        signal.signal(signal.SIGINT, _ignore_sigint)  # after setsid(), the agent can signal this process group
        os.setsid()
        with contextlib.suppress(OSError):
            raise_oom_score(os.getpid())
        _renumber_fds(os.open(os.devnull, os.O_RDONLY), output, errors, agent_fd)
        if python is not None:
            _execute(python)
        atexit._clear()  # noqa: SLF001 -- the agent's exit handlers must not run here
        atexit.register(logging.shutdown)  # restore the handler that a normal interpreter has
        _serve()
    except BaseException:  # noqa: BLE001 -- the fork must exit without returning to the agent's code
        traceback.print_exc()
        os._exit(1)


def _execute(python: ContextPython) -> NoReturn:
    """Replace this process with the image's Python. The user's modules become visible only once it has loaded ours."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # unlike a handler, this survives exec
    os.set_inheritable(AGENT_FD, True)
    program = f"from {__name__} import resume; resume({os.environ['PYTHONPATH']!a})"
    os.execve(python.executable, [python.executable, "-P", "-c", program], {**os.environ, "PYTHONPATH": python.path})  # noqa: S606 -- inside the sandbox


def resume(python_path: str) -> NoReturn:
    signal.signal(signal.SIGINT, _ignore_sigint)
    os.set_inheritable(AGENT_FD, False)
    os.environ["PYTHONPATH"] = python_path
    _serve()


def _serve() -> NoReturn:
    for name, number in (("stdout", 1), ("stderr", 2)):
        stream = open(  # noqa: SIM115 -- open for the life of the process
            number, "w", buffering=1, encoding="utf-8", errors="backslashreplace", closefd=False
        )
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    Interpreter(socket.socket(fileno=AGENT_FD)).serve()
    os._exit(0)


def _reconfigure(command: Reconfigure) -> None:
    os.environ.update(command.environment)
    if command.reseed:
        random.seed()
        seed_generators()


def _renumber_fds(*fds: int) -> None:
    """Renumber these file descriptors from 0 and close all others. Only the first three are inheritable."""
    high = [fcntl.fcntl(fd, fcntl.F_DUPFD, FREE_FD) for fd in fds]
    for number, fd in enumerate(high):
        os.dup2(fd, number, inheritable=number < AGENT_FD)
    close_all_except(range(len(fds)))


class Interpreter:
    """Runs the cells that the sandbox agent sends over the socket ``keeper``."""

    def __init__(self, agent: socket.socket) -> None:
        self._agent = agent
        self._received = bytearray()
        self._sending = threading.Lock()
        self._pid = os.getpid()
        self._cells = 0
        self._cell = 0
        self._display_budget = 0
        """Remaining bytes that the cell may display."""
        self._runner: asyncio.Runner | None = None
        self._directory = str(Path.cwd())
        self._modules = len(sys.modules)
        self._main = types.ModuleType("__main__")
        self._main.__dict__["__builtins__"] = builtins
        sys.modules["__main__"] = self._main
        sys.path[:0] = ["", *os.environ.get("PYTHONPATH", "").split(":")]
        builtins.input = _refuse_input
        self._kernels = Kernels(lambda bundle, is_value: self._send_event(Shown(_read_bundle(bundle), is_value)))
        self._extras = ExtraResults(self.display)
        builtins.__dict__.update(
            display=self.display, __magic__=run_magic, __kernel__=self._kernels.run, __extra_results__=self._extras
        )
        sys.meta_path[:0] = [DisplayWatcher(self.display), self._extras]
        sys.meta_path.append(IPythonStub(self.display))
        # Functions defined in cells exist only in forked processes, and Python 3.14 no longer defaults to fork.
        # Changing only the default lets user code still choose another start method.
        context._default_context._default_context = context._default_context.get_context("fork")  # type: ignore[attr-defined]  # noqa: SLF001 -- no public API

    def serve(self) -> None:
        """Run cells until the agent closes the connection, then shut down like a normal Python process."""
        while data := self._agent.recv(1 << 20):
            self._received += data
            for message in take_messages(self._received):
                command = decode_command(message)
                if isinstance(command, Reconfigure):
                    _reconfigure(command)
                elif isinstance(command, RunCell):  # anything else is an interrupt for a finished cell
                    self._run_cell(command)
        self._kernels.close()
        finalize_process(self._directory, self._modules)
        _flush()

    def _run_cell(self, command: RunCell) -> None:
        self._cell, self._display_budget = command.number, MAX_CELL_RESULT_BYTES
        self._extras.start_cell()
        succeeded = self._run_interruptibly(lambda: self._run(command.code))
        succeeded = self._run_interruptibly(lambda: self.display(*_open_figures())) and succeeded
        _flush()
        if os.getpid() != self._pid:  # the cell forked, and this is the child
            os._exit(0)
        self._send(ProgramEnded(command.number, 0 if succeeded else 1))

    def _run_interruptibly(self, work: Callable[[], object]) -> bool:
        """Run user code with SIGINT enabled. If it raises, send the error and return False."""
        try:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            work()
            signal.signal(signal.SIGINT, _ignore_sigint)
        except BaseException as error:  # noqa: BLE001 -- becomes the cell's error
            signal.signal(signal.SIGINT, _ignore_sigint)
            if isinstance(error, KernelError):
                self._send_event(error.event)
                return False
            _remove_own_frames(error)
            if isinstance(error, ModuleNotFoundError):
                hint = "hint: use `%pip install PACKAGE`"
                if "PIP_INDEX_URL" not in os.environ:  # Allowing the index sets this variable.
                    hint += (
                        " if the sandbox can reach the package index (--allow-host pip), or create the sandbox from an "
                        "image that has the package (`blixard image build --with`)"
                    )
                error.add_note(hint)
            self._send_event(CellError(type(error).__name__, safe_str(error), format_traceback(error)))
            return False
        return True

    def _was_interrupted(self) -> bool:
        """Return whether the agent interrupted the cell or disconnected before the cell started.

        The agent sends nothing else while a cell is pending, so any data means an interrupt.
        """
        with contextlib.suppress(BlockingIOError):
            self._received += self._agent.recv(1 << 20, socket.MSG_DONTWAIT)
            return True
        return bool(self._received)

    def _run(self, code: str) -> None:
        if self._was_interrupted():
            signal.signal(signal.SIGINT, _ignore_sigint)  # the signal itself may still arrive
            raise KeyboardInterrupt
        importlib.invalidate_caches()  # modules may have just been written
        self._cells += 1
        name = f"<cell {self._cells}>"
        code = dedent(io.StringIO(code, newline=None).read())  # normalize newlines, as tracebacks do
        linecache.cache[name] = (len(code), None, [f"{agent_fd}\n" for agent_fd in code.split("\n")], name)
        tree = translate(code, name)
        last = tree.body[-1] if tree.body else None
        if not isinstance(last, ast.Expr) or code.rstrip().endswith(";"):
            self._evaluate(tree, name, "exec")
            return
        del tree.body[-1]
        self._evaluate(tree, name, "exec")
        value = self._evaluate(ast.Expression(last.value), name, "eval")
        if value is not None:
            self._send_event(Shown(self._describe(value), is_value=True))

    def _evaluate(self, tree: ast.Module | ast.Expression, name: str, mode: str) -> Any:  # cells return anything
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        code = compile(tree, name, mode, flags, dont_inherit=True)
        value = eval(code, self._main.__dict__)  # noqa: S307 -- executes the cell
        if not code.co_flags & inspect.CO_COROUTINE:
            return value
        self._runner = self._runner or asyncio.Runner()
        value, error = self._runner.run(_capture_error(value))
        if error is not None:
            raise error
        return value

    def display(self, *values: object, raw: bool = False, **_: object) -> None:
        """Display values like a cell's last expression.

        This is the ``display`` built-in of cells and replaces IPython's, whose other options it ignores. If ``raw`` is
        true, each value is a dictionary that maps media types to representations.
        """
        for value in values:
            self._send_event(Shown(_read_bundle(value) if raw else self._describe(value)))

    def _describe(self, value: object) -> dict[str, str]:
        return to_mime_bundle(value) | self._extras.describe(value)

    def _send_event(self, event: Shown | CellError) -> None:
        size = len(encode_event(event))
        if size > self._display_budget:
            print(
                f"[cannot display {size} bytes: the limit per cell is {MAX_CELL_RESULT_BYTES}; write it to a file "
                "instead]",
                file=sys.stderr,
            )
            return
        self._display_budget -= size
        _flush()
        self._send(CellOutput(self._cell, event))

    def _send(self, message: CellOutput | ProgramEnded) -> None:
        """Send a complete message, deferring any interrupt until it has been sent."""
        with self._sending:
            if threading.current_thread() is not threading.main_thread():  # signals interrupt only the main thread
                self._agent.sendall(encode_frame(message))
                return
            interrupts: list[int] = []
            handler = signal.signal(signal.SIGINT, lambda number, _: interrupts.append(number))
            try:
                self._agent.sendall(encode_frame(message))
            finally:
                signal.signal(signal.SIGINT, handler)
        if interrupts and callable(handler):
            handler(signal.SIGINT, None)


async def _capture_error(work: Coroutine[Any, Any, Any]) -> tuple[Any, Exception | None]:
    """Await the coroutine and return its error instead of raising it, so that the traceback starts in the cell."""
    try:
        return await work, None
    except Exception as error:  # noqa: BLE001 -- becomes the cell's error
        return None, error


def _remove_own_frames(error: BaseException) -> None:
    """Remove Blixard's frames from the traceback. The first frame is always one of them."""
    entry = error.__traceback__
    while entry is not None and entry.tb_next is not None:
        if entry.tb_next.tb_frame.f_code.co_filename.startswith(PACKAGE_DIR):
            entry.tb_next = entry.tb_next.tb_next
        else:
            entry = entry.tb_next
    if error.__traceback__ is not None:
        error.__traceback__ = error.__traceback__.tb_next


def _flush() -> None:
    """Flush output so that it precedes the next displayed value. Cells may have replaced the streams with anything."""
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        with contextlib.suppress(AttributeError, OSError, ValueError):
            stream.flush()  # type: ignore[union-attr]  # suppress() handles None


def _ignore_sigint(*_: object) -> None:
    """Ignore SIGINT between cells. A handler is used because child processes would inherit ``SIG_IGN``."""


def _refuse_input(prompt: object = "") -> str:
    del prompt
    raise EOFError("cells have no standard input; put the value in the code instead")


# -- displayed values ------------------------------------------------------------------------------------------------


def to_mime_bundle(value: Any) -> dict[str, str]:  # Display methods are duck-typed.
    """Return a value's representations by media type, always including plain text. Errors from ``repr`` propagate."""
    representations = {TEXT: _escape_surrogates(repr(value))}
    if is_instance(value, "matplotlib.figure", "Figure"):
        return representations | {PNG: base64.b64encode(_render_figure(value)).decode()}
    if isinstance(value, type):
        return representations
    with contextlib.suppress(Exception):  # Fall back to text; some objects claim to have every attribute.
        representations |= _read_bundle(_strip_metadata(value._repr_mimebundle_()))
    if is_instance(value, "altair", "TopLevelMixin") and PNG not in representations:
        with contextlib.suppress(Exception):  # altair needs vl-convert-python to render
            file = io.BytesIO()
            value.save(file, format="png")
            representations[PNG] = base64.b64encode(file.getvalue()).decode()
    for media_type, method in METHODS.items():
        if media_type in representations or (media_type == JPEG and PNG in representations):
            continue
        with contextlib.suppress(Exception):
            representations |= _read_bundle({media_type: _strip_metadata(getattr(value, method)())})
    return representations


def _strip_metadata(content: object) -> object:
    """Strip the metadata that the IPython display protocol allows as the second item of a tuple."""
    return content[0] if isinstance(content, tuple) else content


def _read_bundle(bundle: object) -> dict[str, str]:
    """Convert a MIME bundle's values to strings, with bytes as base64. Skip values that cannot be converted."""
    representations = {}
    for media_type, content in bundle.items() if isinstance(bundle, dict) else ():
        if isinstance(content, bytes):
            representations[str(media_type)] = base64.b64encode(content).decode()
        elif isinstance(content, str):
            representations[str(media_type)] = _escape_surrogates(content)
        elif isinstance(content, dict | list) and str(media_type).endswith("json"):
            representations[str(media_type)] = json.dumps(content)
    return representations


def _escape_surrogates(text: str) -> str:
    """Escape lone surrogates, which cannot be encoded."""
    return text.encode(errors="backslashreplace").decode()


# -- hooks for display libraries, which only cells import ------------------------------------------------------------


class DisplayWatcher:
    """An import hook that redirects the output of pyplot and IPython to the cell just before they are imported.

    It is installed in ``sys.meta_path`` but never finds a module itself.
    """

    def __init__(self, display: Callable[..., None]) -> None:
        self._display = display

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        del path, target
        if name == "IPython.display":
            with contextlib.suppress(ImportError):  # without IPython, a stub is used
                # IPython.display imports its functions from this module.
                functions: Any = importlib.import_module("IPython.core.display_functions")
                functions.display = self._display
        if name != "matplotlib.pyplot":
            return
        backend: Any = types.ModuleType(FIGURE_BACKEND)
        backend.FigureCanvas = importlib.import_module("matplotlib.backends.backend_agg").FigureCanvasAgg
        backend.show = lambda *_, **__: self._display(*_open_figures())
        sys.modules[FIGURE_BACKEND] = backend
        sys.modules["matplotlib"].rcParams["backend"] = f"module://{FIGURE_BACKEND}"


def _open_figures() -> list[object]:
    module = sys.modules.get("matplotlib.pyplot")
    return [] if module is None else [module.figure(number) for number in module.get_fignums()]


def _render_figure(figure: Any) -> bytes:
    """Render the figure and its labels as a PNG of at most ``MAX_IMAGE_PIXELS`` per side, then close it."""
    dpi = min(figure.dpi, MAX_IMAGE_PIXELS / max(figure.get_size_inches()))
    while True:
        file = io.BytesIO()
        figure.savefig(file, format="png", bbox_inches="tight", dpi=dpi)
        data = file.getvalue()
        largest = max(int.from_bytes(data[16:20]), int.from_bytes(data[20:24]))  # width and height in the PNG header
        if largest <= MAX_IMAGE_PIXELS:
            break
        dpi *= FIGURE_MARGIN * MAX_IMAGE_PIXELS / largest
    if "matplotlib.pyplot" in sys.modules:
        sys.modules["matplotlib.pyplot"].close(figure)
    return data
