"""Jobs with images on a real server and worker, with packages from pypiserver."""

import hashlib
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest
from uv import find_uv_bin

from blixard import JobState
from blixard.domain.image import BUILDING_IMAGE, PIN_FUNCTION, Image, ImagePins
from blixard.domain.payload import CommandPayload, FunctionPayload
from blixard.execution.images.store import ImageDirectory
from tests.counterparts.image_rig import UID, start_site
from tests.counterparts.index_rig import PASSWORD, USER, make_sdist, make_wheel, pypiserver
from tests.ports import refusing_port
from tests.support.environments import download_msgspec
from tests.waiting import PATIENCE, until

NOTE_HOST = (
    "import socket, sys; sys.hosts = [socket.gethostname()]; open({path!r}, 'w') if sys.hosts != ['blixard'] else 0"
)


@pytest.fixture(scope="module")
def packages():
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o777)
        for version in ("1.0", "2.0"):
            make_wheel(directory, "greeting", version, scripts="greet = greeting:main")
        make_wheel(directory, "app", "1.0", requires=["greeting"])
        make_wheel(directory, "hook", "1.0", {"hook.pth": NOTE_HOST.format(path=f"{name}/escaped")})
        # Another version than the worker's, so that jobs must start a new interpreter.
        sources = {f"msgspec/{path.name}": path.read_bytes() for path in Path(msgspec.__file__).parent.glob("*.*")}
        make_wheel(directory, "msgspec", "99.0", sources)
        shutil.copy(download_msgspec(), directory)
        make_wheel(directory, "many", "1.0", {f"parts/m{number}.py": "" for number in range(600)})
        make_sdist(directory, "source")
        yield directory


@pytest.fixture(scope="module")
def index(packages):
    with pypiserver(packages) as url:
        yield url


@pytest.fixture(scope="module")
def private_index(packages):
    with pypiserver(packages, is_private=True) as url:
        yield url


@pytest.fixture(scope="module")
def site(index):
    yield from start_site(index, None)


@pytest.fixture(scope="module")
def user_site(private_index):
    """The worker of an ordinary user, whose own index has a password."""
    yield from start_site(private_index.replace("://", f"://{USER}:{PASSWORD}@"), UID)


@pytest.mark.parametrize("worker", ["site", "user_site"])
@pytest.mark.parametrize("executes", [False, True], ids=["switch", "execute"])
def test_a_function_sees_only_the_packages_of_its_image(request, worker, executes):
    site = request.getfixturevalue(worker)
    job = site.call(Image(packages=("greeting==1.0", *["msgspec"] * executes)), "describe")
    assert site.result(job) == {
        "versions": ["1.0"] * 3,
        "visible": [],
        "prefixes": ["/run/blixard/image/venv"] * 3,
        "writable": False,
        "has_bytecode": True,
        "executed": executes,
    }


def test_every_module_is_compiled(site):
    count = "len(os.listdir(sysconfig.get_path('purelib') + '/parts/__pycache__'))"
    assert site.evaluate(Image(packages=("many",)), count) == 600


def test_scripts_and_commands_run_with_two_versions_side_by_side(site):
    old, new = Image(packages=("greeting==1.0",)), Image(packages=("app", "blixard"))
    jobs = [site.script(image, "version()") for image in (old, new)]
    jobs += [site.submit(image, CommandPayload(argv=("greet",)), []) for image in (old, new)]
    assert list(map(site.output, jobs)) == ["1.0\n", "2.0\n"] * 2
    assert site.client.job(jobs[1]).progress is None


@pytest.mark.parametrize("warm", [True, "fork"])
@pytest.mark.parametrize("executes", [False, True], ids=["switch", "execute"])
def test_a_warm_function_keeps_its_process_until_its_image_is_evicted(site, warm, executes):
    image = Image(packages=("greeting==1.0", *["msgspec"] * executes))
    imported = "[version(), MARK]"
    first, second = (site.evaluate(image, imported, warm=warm) for _ in range(2))
    assert first == second
    if not executes:
        until(lambda: ImageDirectory(site.data / "images").prune() or not ImageDirectory(site.data / "images").list())
        assert site.evaluate(image, imported, warm=warm)[1] != first[1]


def test_code_from_packages_runs_only_in_sandboxes(site, packages):
    seen = site.evaluate(Image(packages=("hook", "source")), "[*sys.hosts, load('built_on').HOST]")
    assert seen == ["blixard", "blixard"]
    assert not (packages / "escaped").exists()
    assert not list(site.data.glob("images/*/uv/**/built_on.py")), "a setup.py could write to the shared cache"


def test_a_private_index_gets_its_password_and_nothing_else_does(site, user_site, private_index):
    image = Image(packages=("app",), index=private_index.replace("://", f"://{USER}@"), secrets=("INDEX_PASSWORD",))
    site.client.secrets.set("INDEX_PASSWORD", "wrong-horse")
    assert "403 Forbidden" in (message := site.error(site.call(image, "version")))
    assert "wrong-horse" not in message
    site.client.secrets.set("INDEX_PASSWORD", PASSWORD)
    variables = "[version(), 'horse' in str(os.environ) + open('/proc/self/environ').read()]"
    for each, its_image in ((site, image), (user_site, Image(packages=("app",)))):
        assert each.evaluate(its_image, variables) == ["2.0", False]
        source = msgspec.structs.replace(its_image, packages=("source",))
        assert "only wheels" in each.error(each.call(source, "version"))
        files = [path for path in (each.data / "images").rglob("*") if path.is_file() and not path.is_symlink()]
        assert not [path for path in files if PASSWORD.encode() in path.read_bytes()]


def test_a_project_installs_with_the_workers_password(user_site, tmp_path):
    project = '[project]\nname = "shop"\nversion = "7"\ndependencies = ["app"]\n[tool.uv]\npackage = true'
    (tmp_path / "pyproject.toml").write_text(project)
    image = user_site.client.images.upload(Image(lock=tmp_path))
    assert user_site.evaluate(image, "[version(), load('importlib.metadata').version('shop')]") == ["2.0", "7"]


def test_a_lock_installs_what_uv_sync_does(site, index, tmp_path):
    project = '[project]\nname = "p"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["app"]\n'
    (tmp_path / "pyproject.toml").write_text(project)

    def uv(*arguments):
        environment = {"PATH": os.environ["PATH"], "UV_DEFAULT_INDEX": index, "UV_CACHE_DIR": str(tmp_path / "cache")}
        return subprocess.check_output([find_uv_bin(), *arguments], cwd=tmp_path, env=environment)

    uv("lock", "--quiet", "--upgrade-package", "greeting==1.0")
    uv("sync", "--quiet", "--frozen")
    expected = {each["name"]: each["version"] for each in json.loads(uv("pip", "list", "--quiet", "--format=json"))}
    assert expected == {"app": "1.0", "greeting": "1.0"}
    image = Image(lock=site.client.put_blob(uv("export", "--frozen")))
    assert (
        site.evaluate(image, "{each.name: each.version for each in load('importlib.metadata').distributions()}")
        == expected
    )


@pytest.mark.parametrize(
    ("lock", "reason"),
    [
        ("greeting==3.0", "No solution found"),
        (f"greeting==1.0 --hash=sha256:{'0' * 64}", "Hash mismatch"),
        ("greeting @ http://files.invalid/greeting-1.0-py3-none-any.whl", "--build-host"),
        ("source\n--no-binary :all:", "line 2: '--no-binary :all:' contains an option"),
    ],
)
def test_a_bad_lock_fails_the_job_without_a_retry(site, lock, reason):
    assert reason in site.error(site.call(Image(lock=site.client.put_blob(lock.encode())), "version"))


def test_pins_are_the_newest_versions_and_outlast_newer_ones(site, packages):
    image = Image(packages=("moving",))
    make_wheel(packages, "moving", "1.0")
    assert site.evaluate(image, "load('moving').VERSION") == "1.0"
    wheel = make_wheel(packages, "moving", "2.0")
    pins = msgspec.convert(site.result(site.submit(image, FunctionPayload(function=PIN_FUNCTION), [[], {}])), ImagePins)
    assert pins.lock == f"moving==2.0 --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}\n"
    assert (pins.packages, pins.python) == ({"moving": "2.0"}, platform.python_version().rpartition(".")[0])
    wheel.unlink()  # the pinned image is built already
    make_wheel(packages, "moving", "3.0")
    site.client.put_blob(pins.lock.encode())
    assert site.evaluate(pins.apply(image), "load('moving').VERSION") == "2.0"


def test_a_header_is_built_only_if_something_is_missing(site):
    with refusing_port() as port:
        offline = f"http://127.0.0.1:{port}/simple"
        met = Image(packages=("pytest>=8", "absent; os_name == 'nt'"), python=">=3.11", index=offline, if_missing=True)
        assert site.output(site.script(met, "load('pytest').__name__")) == "pytest\n"
    for unmet in ("pytest<1", "absent"):
        assert "No solution" in site.error(site.script(Image(packages=(unmet,), if_missing=True), "1"))
    assert "no interpreter matching 3.99" in site.error(site.script(Image(python="3.99", if_missing=True), "1"))
    assert site.output(site.script(Image(packages=("greeting<2",), if_missing=True), "version()")) == "1.0\n"


def test_a_job_shows_what_it_waits_for_and_can_be_cancelled(site):
    with refusing_port() as port:
        job = site.call(Image(packages=("greeting",), index=f"http://127.0.0.1:{port}/simple"), "version")
        until(lambda: (progress := site.client.job(job).progress) and "waiting to retry" in progress.note)
    assert site.client.job(job).progress.note.startswith(BUILDING_IMAGE)
    assert site.evaluate(None, "1") == 1  # the only slot is free meanwhile
    site.client.cancel(job)
    assert site.client.result(job, timeout=PATIENCE).state is JobState.CANCELLED


def test_another_python_runs_functions_and_a_missing_one_is_named(site):
    other = Image(packages=("greeting", "msgspec<99"), python="3.11")
    assert site.evaluate(other, "[version(), load('platform').python_version()[:4]]") == ["2.0", "3.11"]
    assert "no interpreter matching 3.99" in site.error(site.call(Image(python="3.99"), "version"))


def test_a_namespace_does_not_inherit_the_images_of_a_deleted_one(site):
    blixard = [sys.executable, "-m", "blixard", "--data-dir", site.data, "--namespace", "team"]
    for words in ("run --with greeting -- true", "run --with greeting -- true", "sandbox create lab --with greeting"):
        site.client.add_namespace("team")
        subprocess.run([*blixard, *words.split()], check=True, timeout=PATIENCE)
        until(lambda: site.client.remove_namespace("team").done)
    caches = {built.namespace for built in ImageDirectory(site.data / "images").list()} - {"default"}
    assert [name.partition(".")[:2] for name in caches] == [("team", ".")] * 3
