"""The client under gunicorn, uvicorn and gevent."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.counterparts.web_rig import open_web_project
from tests.support.processes import stop
from tests.waiting import PATIENCE

release = pytest.mark.release


@pytest.fixture
def project(tmp_path_factory):
    with open_web_project(tmp_path_factory.mktemp("web")) as project:
        yield project


def start_server(project):
    port = project.port + 1
    project.serve(port, "blixard", "serve", f"--port={port}")
    project.environment["BLIXARD_SERVER"] = f"http://127.0.0.1:{port}"


def check_requests(project, view):
    with httpx.Client(base_url=f"http://127.0.0.1:{project.port}", timeout=PATIENCE) as client:
        with ThreadPoolExecutor(8) as pool:
            responses = list(pool.map(client.get, [f"/{view}/{number}" for number in range(24)]))
        assert [response.text[:100] for response in responses] == [str(2 * number) for number in range(24)]


@pytest.mark.parametrize("preload", [pytest.param([], marks=release), ["--preload"]], ids=["lazy", "preload"])
@pytest.mark.parametrize(
    "kind", [pytest.param("sync", marks=release), pytest.param("gthread", marks=release), "gevent"]
)
def test_gunicorn(project, kind, preload):
    threads = 4 if kind == "gthread" else 1
    options = [f"--bind=127.0.0.1:{project.port}", f"--worker-class={kind}", f"--threads={threads}", *preload]
    start_server(project)
    process = project.serve(project.port, "gunicorn", *options, "website:wsgi")
    check_requests(project, "blocking")
    assert stop(process) == 0
    assert "Traceback" not in project.log
    assert "SIGKILL" not in project.log


@release
def test_uvicorn(project):
    start_server(project)
    process = project.serve(project.port, "uvicorn", "--host=127.0.0.1", f"--port={project.port}", "website:asgi")
    check_requests(project, "blocking")
    check_requests(project, "awaiting")
    stop(process)
    assert "Traceback" not in project.log


@pytest.mark.parametrize("mode", ["embedded", pytest.param("server", marks=release)])
def test_gevent(project, mode):
    if mode == "server":
        start_server(project)
    assert project.start("gevent.monkey", "green.py").wait(PATIENCE) == 0
    assert "check_further_clients" in project.log
    assert "Traceback" not in project.log
