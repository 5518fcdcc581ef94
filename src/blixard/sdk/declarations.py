"""Records which module declares a schedule, so that a sync can tell a removed schedule from that of another file."""

from __future__ import annotations

import importlib.util
import inspect
import sys
import traceback
import weakref
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from blixard.domain.payload import FunctionPayload
from blixard.domain.schedule import ScheduleDeclaration
from blixard.job.naming import get_import_root

if TYPE_CHECKING:
    from blixard.protocol.schedules import ScheduleView
    from blixard.sdk.function import JobFunction

_modules: weakref.WeakKeyDictionary[JobFunction[..., Any], str] = weakref.WeakKeyDictionary()
unread_modules: set[str] = set()
"""The imported modules, such as Django's settings, whose schedules this process has not declared yet."""


def record_declaring_module(function: JobFunction[..., Any]) -> None:
    """Record the module whose top-level code is running. It need not be the one that defines the function."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code.co_name == "<module>" and "__name__" in frame.f_globals:
            _modules[function] = frame.f_globals["__name__"]
            return


def set_declaring_module(function: JobFunction[..., Any], module: str) -> None:
    """Name the module that declares a schedule without running its code, as Django's settings do."""
    _modules[function] = module


def describe_declaration(app: str, function: JobFunction[..., Any]) -> ScheduleDeclaration:
    module = _modules.get(function, function.__module__)
    file = getattr(sys.modules.get(module), "__file__", None)
    name = _get_main_name() if module == "__main__" else module
    return ScheduleDeclaration(app=app, module=name, file=file and str(Path(file).absolute()))


def find_declaration(view: ScheduleView) -> ScheduleDeclaration | None:
    """Return a stored schedule's declaration. Before release 0.10, only its app and its function were stored."""
    if view.declaration is not None or not view.source:
        return view.declaration
    payload = view.spec.payload
    module = payload.function.partition(":")[0] if isinstance(payload, FunctionPayload) else ""
    return ScheduleDeclaration(app=view.source, module=module)


def is_withdrawn(name: str, declaration: ScheduleDeclaration, repeated: Iterable[ScheduleDeclaration] = ()) -> bool:
    """Return whether the module of a schedule that this sync lacks has stopped declaring it, or is gone.

    ``repeated`` are the stored declarations of the schedules that this sync has. They show which directory is an
    earlier copy of this project, such as the previous release. A file elsewhere belongs to another project.
    """
    if declaration.module in unread_modules:
        return False
    if declaration.file and Path(declaration.file).exists():
        if (module := _find_loaded(Path(declaration.file))) is not None:
            return not _declares(module, declaration.app, name)
        if _get_root(declaration) not in map(_get_root, repeated):
            return False
    if declaration.module == "__main__":  # An interactive session declared it.
        return False
    module = sys.modules.get("__main__" if declaration.module == _get_main_name() else declaration.module)
    return not _can_import(declaration.module) if module is None else not _declares(module, declaration.app, name)


def _find_loaded(file: Path) -> ModuleType | None:
    for module in list(sys.modules.values()):
        own = vars(module).get("__file__") if type(module) is ModuleType else None
        if isinstance(own, str) and own.endswith(file.name) and Path(own).resolve() == file.resolve():
            return module
    return None


def _get_root(declaration: ScheduleDeclaration) -> Path | None:
    return None if declaration.file is None else get_import_root(Path(declaration.file), declaration.module)


def _get_main_name() -> str:
    from blixard.execution.bundling.bundler import main_module_name  # Imported lazily: jobs only record modules.

    return main_module_name() or "__main__"


def _declares(module: ModuleType, app: str, name: str) -> bool:
    """Return whether a module declares the schedule on an ``App`` of its own, which has the same name."""
    # Ask the type, because lazy proxies run code on any attribute access.
    apps = [value for value in list(vars(module).values()) if hasattr(type(value), "sync_schedules")]
    return any(function.schedule_name == name for each in apps if each.name == app for function in each.scheduled)


def _can_import(module: str) -> bool:
    """Return whether a module exists on the import path, without running it or its packages."""
    top, *rest = module.split(".")
    try:
        spec = importlib.util.find_spec(top)
    except ValueError:  # The name is empty, or that of a module that was created in memory.
        return top in sys.modules
    if spec is None or not rest:
        return spec is not None
    paths = [Path(directory, *rest) for directory in spec.submodule_search_locations or ()]
    return any(path.with_suffix(".py").exists() or (path / "__init__.py").exists() for path in paths)
