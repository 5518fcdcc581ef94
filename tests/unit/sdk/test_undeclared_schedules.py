"""A sync pauses the schedules that their module no longer declares, and never those of another file."""

import importlib
import sys

import pytest

from blixard import open_client
from blixard.client import schedules as client_schedules
from blixard.client.blocking import Client
from blixard.sdk import declarations

HEADER = "import blixard\napp = blixard.App('shop')\n"


def scheduled(name):
    return f"@app.job(schedule=60)\ndef {name}(): pass\n"


class Project:
    """Each sync imports its file again, as a new process would."""

    def __init__(self, directory, client, monkeypatch):
        self.directory, self.client, self._monkeypatch = directory, client, monkeypatch
        self._modules = set()

    def write(self, path, text):
        file = self.directory / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        self._modules.add(file.parent.name if file.stem == "__init__" else file.stem)

    def sync(self, module, text=None, *, root="src", prune=False):
        """Sync a module, and return the state of each schedule."""
        if text is not None:
            self.write(f"{root}/{module}.py", HEADER + text)
        with self._monkeypatch.context() as patch:
            patch.syspath_prepend(self.directory / root)
            patch.setattr(sys, "dont_write_bytecode", True)
            try:
                app = importlib.import_module(module).app
                with app.using(self.client):
                    app.sync_schedules(prune=prune)
            finally:
                for name in [name for name in sys.modules if name.partition(".")[0] in self._modules]:
                    del sys.modules[name]
        return {view.name.removeprefix("shop."): view.state for view in self.client.schedules.list().schedules}


@pytest.fixture
def project(tmp_path, monkeypatch):
    with Client(lambda: open_client(data_dir=tmp_path / "data")) as client:
        yield Project(tmp_path, client, monkeypatch)


@pytest.fixture
def without_declarations(monkeypatch):
    """Store schedules as releases before 0.10 did."""
    put = client_schedules.ScheduleCalls.put

    async def put_undeclared(*args, **options):
        return await put(*args, **options | {"declaration": None})

    monkeypatch.setattr(client_schedules.ScheduleCalls, "put", put_undeclared)


def test_a_renamed_function_is_paused_resumed_and_pruned(project, caplog):
    project.sync("billing", scheduled("old"))
    for _ in range(2):
        assert project.sync("billing", scheduled("new")) == {"old": "paused", "new": "active"}
    (message,) = caplog.messages
    assert "paused the schedule shop.old, which billing no longer declares; declaring it again" in message
    assert project.sync("billing", scheduled("old")) == {"old": "active", "new": "paused"}
    assert "resumed the schedule shop.old" in caplog.text
    assert project.client.schedules.show("shop.old").problem is None
    assert project.sync("billing", prune=True) == {"old": "active"}


@pytest.mark.parametrize("is_before_the_sync", [True, False])
def test_a_pause_by_a_user_outlasts_a_new_declaration(project, is_before_the_sync):
    project.sync("billing", scheduled("bill"))
    if not is_before_the_sync:
        project.sync("billing", "")
    project.client.schedules.pause("shop.bill")
    project.client.schedules.pause("shop.bill", undeclared=True)
    project.sync("billing", "")
    assert project.sync("billing", scheduled("bill")) == {"bill": "paused"}


@pytest.mark.parametrize("prune", [False, True])
@pytest.mark.parametrize(
    ("root", "text"), [("src", ""), ("elsewhere", ""), ("src", "import billing\n")], ids=["beside", "apart", "imported"]
)
def test_another_file_keeps_its_schedules(project, caplog, root, text, prune):
    project.sync("billing", scheduled("bill"))
    states = project.sync("reports", text + scheduled("report"), root=root, prune=prune)
    assert states == {"bill": "active", "report": "active"}
    assert f"shop.bill is unchanged, because {project.directory}/src/billing.py is not part of this sync" in caplog.text


@pytest.mark.parametrize("prune", [False, True])
def test_a_file_of_the_same_name_in_another_project_keeps_its_schedules(project, prune):
    project.sync("nightly", scheduled("load"), root="etl")
    assert project.sync("nightly", scheduled("send"), root="mail", prune=prune) == {"load": "active", "send": "active"}


def test_the_previous_release_may_stay_on_disk(project):
    project.write("one/extra.py", "from billing import app\n" + scheduled("gone"))
    project.sync("billing", scheduled("kept") + scheduled("old") + "import extra\n", root="one")
    states = project.sync("billing", scheduled("kept") + scheduled("new"), root="two")
    assert states == {"kept": "active", "new": "active", "old": "paused", "gone": "paused"}


def test_a_file_is_recognized_under_another_import_name(project):
    project.write("src/tools/nightly.py", HEADER + scheduled("old"))
    project.sync("nightly", root="src/tools")
    project.write("src/tools/__init__.py", "")
    project.write("src/tools/nightly.py", HEADER + scheduled("new"))
    assert project.sync("tools.nightly") == {"old": "paused", "new": "active"}


def test_two_files_may_schedule_the_functions_of_a_third(project):
    project.write("src/library.py", "def work(): pass\n")
    declare = "import library\napp.job(schedule=60, name='{}')(library.work)\n".format
    project.sync("billing", declare("bill"))
    assert project.sync("reports", declare("report")) == {"bill": "active", "report": "active"}
    assert project.sync("billing", "") == {"bill": "paused", "report": "active"}


def test_a_module_that_is_gone_is_paused(project):
    project.write("src/store/__init__.py", HEADER)
    project.write("src/store/tasks.py", "from store import app\n" + scheduled("bill"))
    project.sync("main", "from store import app, tasks\n", root="src")
    project.sync("main", "from store import app\n")
    (project.directory / "src").rename(project.directory / "checkout")
    assert project.sync("main", root="checkout") == {"bill": "active"}
    (project.directory / "checkout/store/tasks.py").unlink()
    assert project.sync("main", root="checkout") == {"bill": "paused"}


def test_other_apps_and_manual_schedules_are_left_alone(project, caplog):
    project.sync("billing", "app = blixard.App('other')\n" + scheduled("bill"))
    stored = project.client.schedules.show("other.bill")
    project.client.schedules.put("manual", client_schedules.Schedule(spec=stored.spec, timing=stored.timing))
    assert project.sync("billing", "", prune=True) == {"other.bill": "active", "manual": "active"}
    assert not caplog.messages


def test_a_schedule_with_manual_policies_is_paused(project):
    project.sync("billing", scheduled("bill"))
    stored = project.client.schedules.show("shop.bill")
    manual = client_schedules.Schedule(spec=stored.spec, timing=stored.timing, jitter=5)
    project.client.schedules.put("shop.bill", manual, replace=True)
    project.sync("billing")
    assert project.sync("billing", "") == {"bill": "paused"}


@pytest.mark.usefixtures("without_declarations")
def test_without_stored_declarations_the_module_of_the_function_counts(project):
    project.sync("billing", scheduled("old"))
    project.sync("reports", scheduled("report"))
    assert project.sync("billing", scheduled("new")) == {"old": "paused", "new": "active", "report": "active"}
    assert project.client.schedules.show("shop.old").declaration is None


def test_a_script_is_the_same_module_when_it_is_imported(project, monkeypatch):
    project.sync("billing", scheduled("bill"))
    declaration = project.client.schedules.show("shop.bill").declaration
    assert not declarations.is_withdrawn("shop.bill", declaration)
    main = type(sys)("__main__")
    main.__file__ = declaration.file
    monkeypatch.setitem(sys.modules, "__main__", main)
    assert declarations.is_withdrawn("shop.bill", declaration)
