"""An application that uses the multiprocess mode of prometheus_client, beside the server."""

from prometheus_client import CollectorRegistry, multiprocess

from tests.ports import hold_ports
from tests.support import own_user
from tests.support.app_project import open_project
from tests.support.processes import answers
from tests.waiting import PATIENCE, until

SOURCE = """
import blixard

app = blixard.App("shop", installed=True)


@app.job
def mail():
    from prometheus_client import Counter

    Counter("mails", "Mails").inc()
"""


def test_only_the_app_writes_to_the_directory(tmp_path):
    directory = tmp_path / "metrics"
    directory.mkdir()
    with hold_ports() as port, open_project(tmp_path, SOURCE) as project:
        project.environment["PROMETHEUS_MULTIPROC_DIR"] = str(directory)
        server = project.work(command=("serve", "--no-worker", "--port", str(port)))
        until(lambda: answers(port) or server.poll() is not None)
        project.shop.mail.submit().result(PATIENCE)
        page = own_user.get(f"http://127.0.0.1:{port}/metrics").text
        assert 'blixard_jobs{state="completed"} 1.0' in page
        assert "multi-process mode" not in project.log
    registry = CollectorRegistry()
    multiprocess.MultiProcessCollector(registry, str(directory))
    assert [family.name for family in registry.collect()] == ["mails"]
