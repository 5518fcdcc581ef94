"""The private attributes of CPython that Blixard relies on."""

import asyncio
import collections
import contextlib
import importlib
import multiprocessing
import os
import pkgutil
import random
import sys
import tempfile

import pytest

NAMES = """
_io:_IOBase _locale:setlocale _socket:socket _thread:_count
_signal:alarm _signal:getsignal _signal:pthread_sigmask _signal:setitimer _signal:signal _signal:sigpending
asyncio:_enter_task asyncio:_leave_task asyncio:BaseEventLoop._run_once asyncio:Handle._context
atexit:_clear atexit:_ncallbacks atexit:_run_exitfuncs
logging:_handlerList
multiprocessing.context:_default_context._default_context
multiprocessing.forkserver:_forkserver._forkserver_pid
multiprocessing.resource_tracker:_resource_tracker._pid
random:_inst
subprocess:_active
sys:_getframe
tempfile:_get_default_tempdir
threading:_register_atexit threading:_shutdown
weakref:finalize._registry
"""


@pytest.mark.parametrize("name", NAMES.split())
def test_attribute_exists(name):
    pkgutil.resolve_name(name)


def test_gil_check():
    assert hasattr(sys, "_is_gil_enabled") == (sys.version_info >= (3, 13))


def test_environment_cache(monkeypatch):
    monkeypatch.setenv("COLOR", "red")
    assert vars(os.environ)["_data"][b"COLOR"] == b"red"


def test_multiprocessing_tempdir(monkeypatch, tmp_path):
    monkeypatch.setitem(vars(multiprocessing.current_process())["_config"], "tempdir", str(tmp_path))
    assert importlib.import_module("multiprocessing.util").get_temp_dir() == str(tmp_path)


def test_tempfile_generator():
    names = vars(tempfile)["_get_candidate_names"]()
    next(names)
    assert isinstance(vars(names)["_rng"], random.Random)


def test_module_is_marked_during_import(monkeypatch, tmp_path):
    (tmp_path / "marked.py").write_text("WAS_MARKED = __spec__._initializing")
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("marked")
    assert sys.modules.pop("marked").WAS_MARKED


def test_ready_queue_of_a_loop():
    with contextlib.closing(asyncio.SelectorEventLoop()) as loop:
        handle = loop.call_soon(int)
        assert vars(loop)["_ready"] == collections.deque([handle])


def test_asyncio_run_looks_up_its_loop_factory(monkeypatch):
    async def get_loop():
        return asyncio.get_running_loop()

    loop = asyncio.SelectorEventLoop()
    monkeypatch.setattr(asyncio.events, "new_event_loop", lambda: loop)
    assert asyncio.run(get_loop()) is loop
