"""Support for programs in which gevent or eventlet has replaced threads with greenlets."""

from __future__ import annotations

import functools
import os
import select
import sys
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import TypeVar, cast

F = TypeVar("F", bound=Callable[..., object])


def uses_gevent() -> bool:
    """Return whether gevent has patched ``threading``."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def uses_eventlet() -> bool:
    """Return whether eventlet has patched ``threading``."""
    patcher = sys.modules.get("eventlet.patcher")
    return patcher is not None and patcher.is_monkey_patched("thread")


def make_poll() -> select.poll:
    """Return ``select.poll()``, which eventlet removes. Use it only for checks that do not wait."""
    module = sys.modules["eventlet.patcher"].original("select") if uses_eventlet() else select
    return cast("select.poll", module.poll())


def unpatched(function: F) -> F:
    """Return the standard version of a function or class of ``subprocess``, for code in the client's thread.

    gevent's versions fail outside the main thread. gevent may still reap the child, whose exit code then reads as 0.
    """
    return cast("F", getattr(_copy_subprocess(), function.__name__)) if uses_gevent() else function


@functools.cache
def _copy_subprocess() -> ModuleType:
    """Load the module again. ``gevent.monkey.get_original`` is not enough, because gevent also clears its helpers."""
    import importlib.util
    import subprocess

    spec = subprocess.__spec__
    assert spec is not None
    assert spec.loader is not None
    copy = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(copy)
    vars(copy).update(CalledProcessError=subprocess.CalledProcessError, TimeoutExpired=subprocess.TimeoutExpired)
    # gevent's ``os.close`` is deferred, so ``Popen`` would wait forever for the end of its own pipe.
    get_original = sys.modules["gevent.monkey"].get_original
    vars(copy)["os"] = SimpleNamespace(**{name: get_original("os", name) for name in dir(os)})
    return copy
