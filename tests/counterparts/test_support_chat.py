"""The FastAPI page of ``examples/support_chat`` in Chromium, with a worker that is killed during the answer."""

import contextlib
import os
import shutil
import signal
import socket
import sys
from pathlib import Path

import pytest
from playwright.sync_api import expect

import blixard
from tests.dashboard.conftest import browser  # noqa: F401 -- a fixture
from tests.integration.serve_rig import running
from tests.support.processes import ProcessTree

EXAMPLE = Path(__file__).parents[2] / "examples/support_chat"
MODEL = """
import threading
import blixard

def generate(question):
    if blixard.current_job().attempt == 1:
        yield from ["Yes, ", "you ", "can ", "safely ", "delete ", "it"]
        threading.Event().wait()
    yield from ["No, ", "you ", "cannot."]
"""


@pytest.fixture
def server(tmp_path):
    with running(tmp_path / "data", others={"leases": {"duration": 4}}) as found:
        yield found


@pytest.fixture
def start(server, tmp_path):
    """Runs a module in a copy of the example, whose model answers differently after a crash."""
    directory = shutil.copytree(EXAMPLE, tmp_path / "example")
    (directory / "model.py").write_text(MODEL)
    environment = os.environ | {"BLIXARD_SERVER": server.url, "BLIXARD_STORAGE__DATA_DIR": str(tmp_path / "worker")}
    with contextlib.closing(ProcessTree()) as tree:
        yield lambda *args, **options: tree.start(
            [sys.executable, "-m", *args], cwd=directory, env=environment, **options
        )


@pytest.fixture
def page(browser, start):  # noqa: F811 -- the imported fixture
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.closing(browser.new_page()) as page:
        start("uvicorn", "web:api", "--fd", str(listener.fileno()), pass_fds=[listener.fileno()])
        page.goto(f"http://127.0.0.1:{listener.getsockname()[1]}")
        yield page


def test_the_page_ends_with_the_stored_text_after_a_kill(server, start, page):
    worker = start("blixard", "worker")
    answer, status = page.locator("#answer"), page.get_by_role("status")
    page.get_by_role("button", name="Ask").click()
    expect(answer).to_have_text("Yes, you can safely delete it")
    expect(status).to_have_text("Writing")

    os.killpg(worker.pid, signal.SIGKILL)
    start("blixard", "worker")
    expect(status).to_have_text("Refund this order?")
    page.get_by_role("button", name="Approve").click()
    expect(status).to_have_text("Refunded")

    with contextlib.closing(blixard.App("reader", server=server.url)) as app:
        handle = app.handle(page.url.partition("chat=")[2])
        assert handle.result() == "".join(handle.stream()) == "No, you cannot."
        assert [attempt.outcome for attempt in handle.detail().attempts] == ["lost", "suspended", "completed"]
    expect(answer).to_have_text("No, you cannot.")
    assert answer.text_content() == "No, you cannot."
    page.reload()
    expect(answer).to_have_text("No, you cannot.")
    expect(page.get_by_role("button", name="Approve")).to_be_hidden()
