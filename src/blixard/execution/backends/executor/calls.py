"""Run a job's function or script, and return its result or exception as a ``CallOutcome``."""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import errno
import importlib
import inspect
import itertools
import linecache
import os
import re
import sys
import threading
import traceback
import types
from collections.abc import Callable, Coroutine, Sequence
from importlib.machinery import SourceFileLoader
from typing import Any  # Jobs use arbitrary values.

import msgspec

from blixard.domain.artifact import OUTPUT_VARIABLE
from blixard.domain.outcome import AttemptError
from blixard.domain.payload import ELSEWHERE, Encoding
from blixard.domain.rules.limits import MAX_ERROR_BYTES, MAX_ERROR_CLASSES, MAX_NAME_LENGTH
from blixard.domain.rules.run_age import RunAge
from blixard.domain.step import SUSPENDED
from blixard.domain.values.call_values import CallCodec
from blixard.domain.values.converters import NotCarried
from blixard.domain.values.encodings import read_value
from blixard.errors import BlixardError
from blixard.execution.backends.executor.messages import CallSpec
from blixard.execution.backends.executor.results import ResultEncodingError, write_result
from blixard.execution.backends.files.output_limits import DISK_HINT, is_full
from blixard.job import steps
from blixard.job.advice import RetryAfter, find_stop_class, get_attached_hint, is_retryable
from blixard.job.callers import OWN_CALLER, await_as_own, record_own_caller
from blixard.job.context import convert_values, get_checkpoints
from blixard.job.current import current_job, find_current_job, find_run_age
from blixard.job.hooks import find_hooks
from blixard.job.naming import undecorate
from blixard.job.steps import is_suspension
from blixard.job.stream import drain, drain_async

if sys.platform != "win32":  # There, only ``blixard.testing`` uses this module, and it runs no scripts.
    from blixard.execution.backends.executor.shutdown import finalize_process

_INTERNAL_PREFIXES = (
    os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep,
    os.path.dirname(os.path.abspath(steps.__file__)) + os.sep,
    os.path.dirname(os.path.abspath(asyncio.__file__)) + os.sep,
    os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(steps.__file__))), "sdk", "replay", ""),
    os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(steps.__file__))), "sdk", "installed", ""),
    os.path.abspath(importlib.__file__),
    "<frozen importlib",
)
"""Path prefixes of the modules between the executor and the job's code, whose frames are omitted from tracebacks."""
_NOT_RUN = (types.GeneratorType, types.AsyncGeneratorType, types.CoroutineType)
"""Types that a function returns before its body has run."""
_TYPED = Encoding.TYPED.value
_SAFE_ENCODINGS = {encoding.value for encoding in Encoding} - {Encoding.PICKLE.value}
_RUN_WORKFLOW = "blixard.sdk.replay.run:run_workflow"
"""Part of the SDK, which is above this package, so it is imported like a job's own function."""
_SYSTEM_HOOK = sys.excepthook
"""Python's own hook, or one from the system's ``sitecustomize``."""
_TRUNCATION_MARKER = "\n  ... middle omitted ...\n"


CoroutineWrapper = Callable[[Coroutine[Any, Any, Any]], Coroutine[Any, Any, Any]]
"""Wraps a job's coroutine, for example to make it cancellable."""


class CallOutcome(msgspec.Struct, frozen=True):
    exit_code: int
    result: bytes | None = None
    error: AttemptError | None = None
    is_reported: bool = False
    """Whether the job's ``sys.excepthook`` received the error. The hook may not send it until the process exits."""


class _NotCallableError(Exception):
    """Raised if the job cannot be called at all, so that a retry would also fail."""

    def __init__(self, kind: str, message: str, hint: str | None = None) -> None:
        super().__init__(message)
        self.error = AttemptError(type=kind, message=message, retryable=False, hint=hint)


class FunctionCaller:
    """Calls one function repeatedly, importing it only once."""

    def __init__(
        self,
        task: CallSpec,
        make_cancellable: CoroutineWrapper | None = None,
        run: Callable[[Coroutine[Any, Any, Any]], Any] = asyncio.run,
    ) -> None:
        self._task = task
        # A workflow has its own event loop, and its cancellation runs none of its code.
        self._run = asyncio.run if task.workflow else run
        self._make_cancellable = None if task.workflow else make_cancellable
        self._function: Callable[..., Any] | None = None
        self._hooks = find_hooks(self._function)
        self._allows_pickle = True
        self._version = ""
        self.is_loaded = False

    def load(self, function: Callable[..., Any] | None = None) -> CallOutcome | None:
        """Import the function unless it is passed. Return the job's ending if the import fails, otherwise None."""
        try:
            self._function = function or find_function(str(self._task.function))
            self._hooks = find_hooks(self._function)
            self.is_loaded = True
        except BaseException as error:  # noqa: BLE001 -- any import-time exception fails the job
            return _explain_import_failure(self._fail(error), error)
        return None

    def _fail(self, error: BaseException) -> CallOutcome:
        """Return the ending of a call that raised, and pass the exception to the job's ``sys.excepthook``."""
        outcome = outcome_from_exception(error, self._task.memory_mb, self._task.root)
        if (
            outcome.error is None
            or outcome.error.traceback is None
            or sys.excepthook in (_SYSTEM_HOOK, sys.__excepthook__)
            or vars(error).get("__blixard_reported__")  # by middleware
        ):
            return outcome
        _call_excepthook(
            error, outcome.error.traceback
        )  # The original error remains the outcome, even if the hook exits.
        return msgspec.structs.replace(outcome, is_reported=True)

    def call(self, arguments: bytes) -> CallOutcome:
        """Call the function. The common path makes few Python calls, because each one copies pages in a fork."""
        assert self._function is not None
        OWN_CALLER.set(threading.get_ident())
        args: Sequence[Any] = ()
        kwargs: dict[str, Any] = {}
        try:
            args, kwargs = self._decode_arguments(arguments)
            function = self._function
            if self._task.workflow or self._hooks.middleware:
                value = self._call_wrapped(lambda: function(*args, **kwargs))
            elif isinstance(value := function(*args, **kwargs), _NOT_RUN):
                value = self._run_to_completion(value)
            return CallOutcome(0, write_result(value, self._task.encoding, self._make_codec))
        except BaseException as error:  # noqa: BLE001 -- becomes the job's outcome
            return self._fail_call(error, [*args, *kwargs.values()])

    async def call_async(self, arguments: bytes) -> CallOutcome:
        """Call a coroutine function or an asynchronous generator function in the current task."""
        assert self._function is not None
        record_own_caller()
        args: Sequence[Any] = ()
        kwargs: dict[str, Any] = {}
        try:
            args, kwargs = self._decode_arguments(arguments)
            with self._hooks.around(current_job()) if self._hooks.middleware else contextlib.nullcontext():
                if inspect.isasyncgen(value := self._function(*args, **kwargs)):
                    value = drain_async(value, self._make_codec().yielded)
                value = await value
            return CallOutcome(0, write_result(value, self._task.encoding, self._make_codec))
        except BaseException as error:  # noqa: BLE001 -- becomes the job's outcome
            return self._fail_call(error, [*args, *kwargs.values()])

    def _make_codec(self) -> CallCodec:
        keeps_types = find_run_age() is not RunAge.STORED_EARLIER and not self._is_json()
        return CallCodec(self._function, self._task.encoding == _TYPED, keeps_types)

    def _is_json(self) -> bool:
        return self._task.encoding != _TYPED and self._hooks.declares_json(self._function)

    def _decode_arguments(self, arguments: bytes) -> tuple[Sequence[Any], dict[str, Any]]:
        encoding = self._task.encoding
        if self._is_json():
            convert_values(current_job())
        try:
            plain, results, stored_types = _decode_json(arguments), [], None
            if isinstance(plain, dict):  # see execution/worker/bound_results.py
                plain, results, stored_types = plain["arguments"], plain["results"], plain["types"]
            if not self._allows_pickle and not {encoding, *(result[1] for result in results)} <= _SAFE_ENCODINGS:
                raise ValueError("the function does not declare encoding='pickle'")  # noqa: TRY301 -- shares the message
            args, kwargs = read_value(encoding, plain)
            if not isinstance(args, (list, tuple)) or not isinstance(kwargs, dict):
                raise TypeError("expected a list and an object, such as [[1, 2], {}]")  # noqa: TRY301 -- as above
            if stored_types is not None or encoding == _TYPED:  # They apply even if the function has become json.
                args, kwargs = CallCodec(self._function, encoding == _TYPED).read_call(list(args), kwargs, stored_types)
            return self._make_codec().insert_results((list(args), kwargs), results) if results else (args, kwargs)
        except (ValueError, TypeError, LookupError, msgspec.DecodeError) as error:
            message = str(error)
            if not isinstance(error, NotCarried):
                message = f"cannot decode the arguments as [args, kwargs] in {encoding}: {error}"
            raise _NotCallableError("InvalidArguments", message, getattr(error, "hint", None)) from error

    def _fail_call(self, error: BaseException, arguments: Sequence[object]) -> CallOutcome:
        if isinstance(error, ResultEncodingError):
            return CallOutcome(1, error=error.error)
        outcome = self._fail(error)
        if outcome.error is None or not _is_lost_type_error(error, arguments):
            return outcome
        hint = (
            "this argument arrived as plain JSON, in which objects are dictionaries and dates are strings; to convert "
            "it according to the annotations, set encoding='typed' (on the command line: --typed)"
        )
        return msgspec.structs.replace(outcome, error=msgspec.structs.replace(outcome.error, hint=hint))

    def _call_wrapped(self, start: Callable[[], Any]) -> Any:
        """Run a call inside the app's middleware and, if it is a workflow, inside its replay."""
        task, hooks, job = self._task, self._hooks, current_job()

        def run() -> Any:
            return self._run_to_completion(start())

        if task.workflow:
            return hooks.run_workflow(
                job, lambda: find_function(_RUN_WORKFLOW)(run, task.root, task.encoding, self._version)
            )
        if inspect.iscoroutinefunction(self._function):
            return self._run_to_completion(hooks.run_async(job, start))
        return hooks.run(job, run)

    def _run_to_completion(self, value: Any) -> Any:
        """Run the generator or coroutine that the function returned, and return its result."""
        if inspect.isgenerator(value):
            value = drain(value, self._make_codec().yielded)
        elif inspect.isasyncgen(value):
            value = drain_async(value, self._make_codec().yielded)
        if inspect.iscoroutine(value):
            value = value if self._task.workflow else await_as_own(value)
            value = self._run(value if self._make_cancellable is None else self._make_cancellable(value))
        return value


def _is_lost_type_error(error: BaseException, arguments: Sequence[object]) -> bool:
    """Return whether the error is a missing attribute on an argument, or list item, that lost its class in encoding."""
    if not isinstance(error, AttributeError) or type(error.obj) not in {dict, str, list}:
        return False
    items = (item for each in arguments if isinstance(each, list) for item in each)
    return any(error.obj is each for each in itertools.chain(arguments, items))


def find_function(name: str) -> Callable[..., Any]:
    """Import ``module:qualname`` and return the function."""
    module_name, _, path = name.partition(":")
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is not None and (module_name == error.name or module_name.startswith(error.name + ".")):
            message = f"module {module_name!r} was not found in the job's code or the worker's environment"
            raise _NotCallableError("FunctionNotFound", message) from error
        raise
    found: Any = module
    for part in path.split("."):
        found = getattr(found, part, None)
        if found is None:
            raise _NotCallableError(
                "FunctionNotFound",
                f"module {module_name!r} has no function {path!r}",
                'define it at the top level of the file, not under `if __name__ == "__main__":`',
            )
    found = undecorate(found)
    if not callable(found):
        raise _NotCallableError("FunctionNotFound", f"{path!r} of module {module_name!r} is not a function")
    return found  # type: ignore[no-any-return]  # checked by ``callable``


_decode_json = msgspec.json.Decoder().decode


def run_script(task: CallSpec, arguments: bytes) -> CallOutcome:
    """Run the script as ``__main__``. The caller must call ``finalize_interpreter`` afterwards."""
    record_own_caller()
    try:
        path = os.path.join(str(task.root), str(task.path))
        args = msgspec.json.decode(arguments, type=list[str])
        add_to_path(str(task.root), os.path.dirname(path))
        if task.workflow:
            find_function(_RUN_WORKFLOW)(lambda: _run_main(path, args), task.root)
            return CallOutcome(0)
        return _run_main(path, args)
    except BaseException as error:  # noqa: BLE001 -- becomes the job's outcome
        outcome = outcome_from_exception(error, task.memory_mb, task.root)
        if outcome.error is None or outcome.error.traceback is None:
            return outcome
        return _call_excepthook(error, outcome.error.traceback) or outcome


def _call_excepthook(error: BaseException, trace: str) -> CallOutcome | None:
    """Pass a job's error to its ``sys.excepthook``, or print it. Return a new ending if the hook exits."""
    if sys.excepthook is not sys.__excepthook__:
        try:
            error.__traceback__ = _job_frames(error)
            sys.excepthook(type(error), error, error.__traceback__)
        except SystemExit as wanted:
            return _outcome_from_system_exit(wanted)
        except BaseException:  # noqa: BLE001 -- the hook is user code
            traceback.print_exc()  # then print the original error, as Python does
        else:
            return None
    print(trace, file=sys.stderr, end="")
    return None


def add_to_path(root: str, directory: str | None = None) -> None:
    """Add the bundle to ``sys.path``. ``directory`` is the location of the job's code, if that is not ``root``."""
    sys.path.insert(0, directory or root)
    sys.path.append(os.path.join(root, ELSEWHERE))
    if PathOrderHook not in sys.meta_path:
        sys.meta_path.insert(0, PathOrderHook)


class PathOrderHook:
    """An import hook that finds nothing, but keeps ``ELSEWHERE`` last on ``sys.path``, after what a job appends."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: types.ModuleType | None = None) -> None:
        del name, target
        if path is None:
            ordered = sorted(sys.path, key=lambda entry: str(entry).endswith(ELSEWHERE))
            if ordered != sys.path:
                sys.path[:] = ordered


def _run_main(path: str, args: list[str]) -> CallOutcome:
    sys.argv = [path, *args]
    module = types.ModuleType("__main__")
    module.__file__ = path
    module.__dict__["__builtins__"] = builtins
    sys.modules["__main__"] = module
    loader = SourceFileLoader("__main__", path)
    # The cached bytecode of `tool.pyw` would have the same name as that of `tool.py`.
    code = loader.get_code("__main__") if path.endswith(".py") else loader.source_to_code(loader.get_data(path), path)
    exec(code, module.__dict__)  # type: ignore[arg-type]  # noqa: S102 -- runs the job's script
    return CallOutcome(0)


def finalize_interpreter(outcome: CallOutcome, task: CallSpec, known_modules: int, own_descriptors: int) -> CallOutcome:
    """Run Python's shutdown steps, short of exiting, and return the job's ending. See ``finalize_process``."""
    try:
        # Orphans are adopted by the supervisor or, in a sandbox (where the parent PID is 0), by init.
        finalize_process(task.root, known_modules, own_descriptors, adopter=os.getppid() or 1)
    except BaseException as error:  # noqa: BLE001 -- becomes the job's outcome
        return outcome_from_exception(error, task.memory_mb, task.root)
    return outcome


def outcome_from_exception(error: BaseException, memory_mb: int | None, root: str | None = None) -> CallOutcome:
    """Return the ending of a job that raised an exception. ``root`` is the directory of its code."""
    try:
        return _classify_exception(error, memory_mb, root)
    except MemoryError:
        return CallOutcome(1, error=AttemptError(type="MemoryLimit", message="out of memory while reporting the error"))


def _classify_exception(error: BaseException, memory_mb: int | None, root: str | None) -> CallOutcome:
    if isinstance(error, _NotCallableError):
        return CallOutcome(1, error=error.error)
    if isinstance(error, SystemExit):
        return _outcome_from_system_exit(error)
    if is_suspension(error):
        return CallOutcome(0, error=AttemptError(type=SUSPENDED, message="waiting for a timer or a signal"))
    kind, message = type(error).__qualname__, safe_str(error)
    retryable = is_retryable(error)
    hint = _get_error_hint(error, root) or get_attached_hint(error)
    if hint is None and is_full(os.environ.get(OUTPUT_VARIABLE, "")):  # Native libraries often hide that cause.
        hint = DISK_HINT
    if isinstance(error, MemoryError) and memory_mb is not None:
        kind, message = "MemoryLimit", f"the job needs more than its memory limit of {memory_mb} MiB"
        hint = "raise the limit with --memory (in Python: memory_mb)"
    trace = format_traceback(error)
    described = AttemptError(
        type=kind,
        message=message.removesuffix(f"\nhint: {hint}"),
        traceback=trace,
        retryable=retryable,
        hint=hint,
        retry_after=_get_retry_after(error),
        classes=_list_error_classes(error),
    )
    return CallOutcome(1, error=described)


def _missing_module_hint(error: ModuleNotFoundError, name: str, root: str | None) -> str:
    """Return a hint for a missing module. On a package index, the name of a user's own package may be taken."""
    if type(error).__name__ == "PackageNotFoundError":  # from importlib.metadata or its backport
        return (
            "only installed packages have metadata, and a job's own code is uploaded without it; catch "
            "PackageNotFoundError, or install the package in the worker's environment (install your own from its "
            "directory)"
        )
    if name == "blixard":
        return (
            "a job in a virtual machine has Blixard's SDK and adapters, but not its server or store; elsewhere, "
            "check the module's name and the worker's installation of Blixard"
        )
    own = "your own files are uploaded if the job's file imports them, or with --include (in Python: include=[…])"
    if root is not None and any(os.path.exists(os.path.join(root, part, name)) for part in ("", ELSEWHERE)):
        return own
    add = f"--with {name} or --requirements FILE (in Python: image=blixard.Image(packages=[{name!r}]))"
    # Check a subdirectory, since the mount point exists in every sandbox.
    if os.path.isdir("/run/blixard/image/runtime"):
        return f"if it is a library, add its package to the job's image: {add}; {own}"
    from blixard.system.installation import install_command  # Imported lazily: only this hint needs it.

    return (
        f"if it is a library, add its package with {add}, or install it for the Python that ran the job: "
        f"{install_command(name)} (for virtual machines: in their image); {own}"
    )


def _is_set_elsewhere(error: NameError) -> bool:
    """Return whether the main block or a ``global`` statement sets the missing name, which rules out a typo."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    if not isinstance(error.name, str) or frame.f_globals.get("__name__") == "__main__":
        return False
    source = "".join(linecache.getlines(frame.f_code.co_filename))
    name = re.escape(error.name)
    main = source.partition("__main__")[2]
    return bool(
        re.search(rf"\b{name}\b[\w, ]*(=|\bin\b)|\bas {name}\b", main) or re.search(rf"global .*\b{name}\b", source)
    )


def _explain_import_failure(outcome: CallOutcome, error: BaseException) -> CallOutcome:
    """Add a hint if importing the function's module failed where it reads its command line or environment."""
    if (
        outcome.error is None
        or outcome.error.hint
        or not isinstance(error, LookupError | TypeError | ValueError | SystemExit)
    ):
        return outcome
    lines = [frame.line or "" for frame in traceback.extract_tb(error.__traceback__)]
    if not any(re.search(r"\b(argv|parse_args|environ|getenv)\b", line) for line in lines):
        return outcome
    hint = (
        "a job imports its module without your command line and environment; pass the value as an argument, or set "
        "variables with --env NAME (in Python: env={…})"
    )
    return msgspec.structs.replace(outcome, error=msgspec.structs.replace(outcome.error, hint=hint))


def _get_error_hint(error: BaseException, root: str | None) -> str | None:
    """Return a hint for an error that occurs only because the program runs as a job."""
    if isinstance(error, BlixardError):
        return error.hint
    if isinstance(error, RetryAfter):
        return "RetryAfter uses one of the job's retries, and there are none by default; set or increase retries="
    if isinstance(error, ModuleNotFoundError) and error.name:
        return _missing_module_hint(error, error.name.partition(".")[0], root)
    if isinstance(error, ImportError) and "relative import with no known parent" in str(error):
        return "a script cannot use relative imports; run it as a module: blixard run --here -- python -m PACKAGE"
    if isinstance(error, NameError) and _is_set_elsewhere(error):
        return f"a job imports its module without running the main block; pass {error.name} as an argument"
    if isinstance(error, FileExistsError) and (job := find_current_job()) and get_checkpoints(job).is_restored:
        return (
            "this attempt started from a checkpoint, which restores the directories and links in out/ too; "
            "create directories with exist_ok=True, and remove a link before creating it again"
        )
    if isinstance(error, EOFError) and str(error) == "EOF when reading a line":
        return "jobs have no terminal to prompt on; pipe the input into `blixard run`, or pass it as arguments"
    if isinstance(error, FileNotFoundError) and str(error.strerror).startswith("No translation file"):
        return "if Git ignores the compiled .mo files, they are not uploaded; add them with --include"
    if isinstance(error, FileNotFoundError) and isinstance(error.filename, str) and not _is_missing_program(error):
        from shlex import quote  # Imported lazily: only this hint needs it.

        name = error.filename
        if not os.path.isabs(name) and not os.path.lexists(name.partition("/")[0]):
            return (
                "a job runs in its own directory: use --here to allow read access to the current directory (in "
                f"Python: allow_read=['.']), or upload this file with --input {quote(name)} (--files for a map; in "
                f"Python: input=[{name!r}]); files written to out/ are kept"
            )
        if root is not None and os.path.realpath(name).startswith(os.path.realpath(root) + os.sep):
            relative = os.path.relpath(os.path.realpath(name), os.path.realpath(root))
            if "/." in f"/{relative}":
                return (
                    "hidden files are not uploaded with the code; rename the file, or if it is in a project's "
                    "package, list it in pyproject.toml as include-hidden = [...] under [tool.blixard]"
                )
            if relative.startswith(ELSEWHERE + os.sep):
                return (
                    "if the job's image comes from this package's project, check that the file exists, and that "
                    "neither Git (`git check-ignore -v FILE`) nor exclude under [tool.blixard] leaves it out; "
                    "otherwise, modules from other directories are uploaded without their data files, so use "
                    "--requirements pyproject.toml, or install the package in the worker's environment"
                )
            hint = (
                f"data files next to the code are uploaded only if included: --include {relative} (in Python: "
                f"include=[{relative!r}])"
            )
            is_new = not os.path.isdir(os.path.dirname(name))
            return f"{hint}; to keep files, write them to out/ or to a granted directory" if is_new else hint
    if isinstance(error, OSError) and error.errno in {errno.EFBIG, errno.ENOSPC}:
        return DISK_HINT
    return None


def _is_missing_program(error: FileNotFoundError) -> bool:
    """Return whether the error is ``subprocess`` reporting a missing program, as opposed to a missing file."""
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    return frame is not None and frame.tb_frame.f_globals.get("__name__") == "subprocess"


def _get_retry_after(error: BaseException) -> float | None:
    seconds = getattr(error, "__blixard_retry_after__", None)
    return float(seconds) if isinstance(seconds, int | float) else None


def _list_error_classes(error: BaseException) -> tuple[str, ...]:
    """Include the class that stops automatic retries, even if the error only wraps it. The job's parent checks it."""
    names, stop = _class_names(type(error)), find_stop_class(error)
    return names if stop is None or stop in names else (*names[: MAX_ERROR_CLASSES - 1], stop)


def _class_names(kind: type[BaseException]) -> tuple[str, ...]:
    """Return the names of the class and its bases, because the classes may not exist where they are compared."""
    bases = [base for base in kind.__mro__ if base not in (object, BaseException)]
    return tuple(_qualified_name(base)[:MAX_NAME_LENGTH] for base in bases[:MAX_ERROR_CLASSES])


def _qualified_name(kind: type) -> str:
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


def _outcome_from_system_exit(error: SystemExit) -> CallOutcome:
    code = error.code
    if code is None or code == 0:
        return CallOutcome(0, b"null")
    if isinstance(code, int):
        status = code & 0xFF if code.bit_length() < 64 else 0xFF  # the same status that Python would exit with
        return CallOutcome(
            status, error=AttemptError(type="SystemExit", message=f"the job ended with exit code {status}")
        )
    print(code, file=sys.stderr)
    return CallOutcome(1, error=AttemptError(type="SystemExit", message=_shorten(str(code))))


def safe_str(error: BaseException) -> str:
    try:
        return _shorten(str(error))
    except Exception as str_error:  # noqa: BLE001 -- __str__ is user code
        return f"(cannot format the message: {type(str_error).__qualname__})"


def _job_frames(error: BaseException) -> types.TracebackType | None:
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename.startswith(_INTERNAL_PREFIXES):
        frames = frames.tb_next
    return frames


def format_traceback(error: BaseException) -> str:
    """Return the traceback as Python prints it, without Blixard's frames above the job's code."""
    linecache.checkcache()
    try:
        return _shorten("".join(traceback.format_exception(type(error), error, _job_frames(error))))
    except MemoryError:
        raise
    except Exception as str_error:  # noqa: BLE001 -- formatting calls the job's __str__ and __repr__
        return f"(cannot format the traceback: {type(str_error).__qualname__})"


def _shorten(text: str) -> str:
    data = text.encode(errors="backslashreplace")
    if len(data) <= MAX_ERROR_BYTES // 2:
        return data.decode()
    half = MAX_ERROR_BYTES // 4 - len(_TRUNCATION_MARKER)
    return data[:half].decode(errors="ignore") + _TRUNCATION_MARKER + data[-half:].decode(errors="ignore")
