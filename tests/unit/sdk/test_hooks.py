"""Submit hooks and middleware, on the real queue in memory."""

import asyncio
import sys
import threading
from contextvars import ContextVar

import pytest

import blixard
from blixard.errors import InvalidRequest, JobFailed, LimitExceeded
from blixard.testing import inline

app = blixard.App("hooks")
user = ContextVar("user", default=None)
events = []


@app.job
def read(_=None):
    return blixard.current_job().headers


@app.job
def plain(_=None):
    return user.get()


@app.job
async def coroutine(_=None):
    return user.get()


@app.job
def generator():
    yield
    return user.get()


def undecorated():
    return user.get()


aliased = app.job(undecorated)


@app.job(retries=1)
def fail():
    raise ValueError("bad")


@app.job
def sleep_and_exit():
    blixard.current_job().sleep(60)
    sys.exit(0)


@app.job
def parent():
    return blixard.current_job().submit(read)


@app.job(workflow=True)
def flow():
    return [read.submit().result(), *read.map([1])]


def record(name):
    @app.middleware
    def middleware(job):
        events.append(f"enter {name}")
        try:
            yield
        except BaseException as error:  # tries to suppress it
            events.append(f"{name} saw {error!r}")
        else:
            events.append(f"leave {name}")


@pytest.fixture(autouse=True)
def queue():
    with inline(app, replay=True):
        yield
    for each in (events, app.connection.hooks.on_submit, app.connection.hooks.middleware):
        each.clear()


def in_transaction():
    with app.transaction():
        handle = read.submit()
    return handle.result()


@pytest.mark.parametrize(
    "submit",
    [
        lambda: read.submit().result(),
        lambda: asyncio.run(read.submit_async()).result(),
        lambda: next(read.map([1])),
        lambda: next(read.map([1], max_in_flight=1)),
        lambda: read.submit(read.submit()).result(),
        lambda: app.handle(app.client.rerun(read.submit().id)).result(),
        in_transaction,
        lambda: app.deploy() and app.function("hooks.read").options(delay=60).submit().result(),
    ],
)
def test_hooks_run_in_the_submitting_thread(submit):
    app.on_submit(lambda headers: headers.update(thread=threading.current_thread().name, unset=None))
    assert submit() == {"thread": threading.current_thread().name}


@pytest.mark.parametrize("function", [plain, coroutine, generator, aliased])
def test_middleware_sets_context_for_one_job(function):
    @app.middleware
    def set_user(job):
        user.set(job.id)
        yield

    handle = function.submit()
    assert (handle.result(), user.get()) == (handle.id, None)


@pytest.mark.parametrize("function", [plain, coroutine])
def test_executor_chunks(function):
    app.on_submit(lambda headers: headers.update(user="ada"))

    @app.middleware
    def set_user(job):
        user.set(job.headers["user"])
        yield

    with blixard.Executor(app) as executor:
        assert list(executor.map(function, range(3), chunksize=2)) == ["ada"] * 3


def test_middleware_cannot_suppress_errors():
    record("a")
    record("b")
    with pytest.raises(JobFailed, match="bad") as raised:
        fail.submit().result()
    assert events == ["enter a", "enter b", "b saw ValueError('bad')", "a saw ValueError('bad')"] * 2
    assert raised.value.traceback.count("File ") == 1


@pytest.mark.parametrize(("function", "attempts"), [(sleep_and_exit, 2), (flow, 3)])
def test_suspension_is_not_an_error(function, attempts):
    record("a")
    function.submit().result()
    assert events == ["enter a", "leave a"] * (attempts + 2 * (function is flow))


@pytest.mark.parametrize("function", [plain, flow])
@pytest.mark.parametrize("yields", [0, 1])
def test_middleware_errors_fail_the_attempt(function, yields):
    record("outer")

    @app.middleware
    def broken(job):
        yield from range(yields)
        raise KeyError("broken")

    with pytest.raises(JobFailed, match="broken"):
        function.submit().result()
    assert events[:2] == ["enter outer", "outer saw KeyError('broken')"]


@pytest.mark.parametrize("function", [parent, flow])
def test_children_inherit_headers(function):
    @app.on_submit
    def count(headers):
        headers.update(call=str(len(events)), root=None if events else "yes")
        events.append(None)

    result = function.submit().result()
    for headers in result if function is flow else [app.handle(result).result()]:
        assert headers["root"] == "yes"
        assert headers["call"] != "0"


def test_a_map_resumes_with_other_headers():
    first = read.submit_batch([1])
    app.on_submit(lambda headers: headers.update(a="b"))
    assert read.submit_batch([1], resume=True).id == first.id


@pytest.mark.parametrize(("value", "error"), [(7, InvalidRequest), ("\0", InvalidRequest), ("x" * 8185, LimitExceeded)])
def test_invalid_headers(value, error):
    app.on_submit(lambda headers: headers.update(a=value))
    with pytest.raises(error, match="header"):
        read.submit()


def test_invalid_hooks():
    with pytest.raises(InvalidRequest, match="generator function"):
        app.middleware(undecorated)
    with pytest.raises(InvalidRequest, match="without async"):
        app.on_submit(asyncio.sleep)
