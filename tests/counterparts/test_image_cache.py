"""The worker's cache of images: one build for many jobs, separate namespaces, limits, and failures."""

import asyncio
import contextlib
import functools
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from blixard.config.settings import ImageSettings
from blixard.domain.image import Image
from blixard.errors import ImageBuildFailed, ImageUnavailable
from blixard.execution.backends.contract import BackendSettings
from blixard.execution.images import cache, runtime
from blixard.execution.images.build import JobImageBuilder
from blixard.execution.images.cache import ImageCache
from blixard.execution.images.contract import ImageRequest
from blixard.execution.images.store import ImageDirectory
from blixard.execution.images.vm_disks import GUEST_VERSION
from tests.counterparts.base_rig import add_msgspec_wheel, debian_base
from tests.counterparts.index_rig import PASSWORD, USER, make_sdist, make_wheel, pypiserver
from tests.ports import refusing_port
from tests.waiting import until_async

SITE_PACKAGES = "venv/lib/python{}.{}/site-packages".format(*sys.version_info)
FILL = "import os, time; open('/run/blixard/image/filler', 'wb').write(os.urandom(9_000_000)); time.sleep(600)"
LEAVE_ODD_FILES = """
import os
if not os.path.exists(hidden := "/run/blixard/image/venv/hidden"):
    os.mkdir(hidden, 0o300)
    os.mkfifo(hidden + "/pipe")
"""


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    directory = tmp_path_factory.mktemp("packages")
    for name in ("one", "two", "three"):
        content = name.encode().ljust(2_000_000)  # uv stores equal files only once.
        make_wheel(directory, name, "1.0", {f"{name}.bin": content})
    make_wheel(directory, "wordy", "1.0", {"wordy.py": "TEXT = " + repr("x" * 2_000_000)})
    make_sdist(directory, "slow", "import time; time.sleep(600)")
    make_sdist(directory, "large", FILL)
    make_sdist(directory, "odd", LEAVE_ODD_FILES)
    return directory


@pytest.fixture(scope="module")
def index(packages):
    with pypiserver(packages) as url:
        yield url


@pytest.fixture
def builds(monkeypatch):
    """The images that were assembled, including those that failed."""
    found, assemble = [], JobImageBuilder._assemble

    def count(self, build, *arguments, **options):
        found.append(build.image)
        return assemble(self, build, *arguments, **options)

    monkeypatch.setattr(JobImageBuilder, "_assemble", count)
    return found


def open_cache(directory, index, **settings):
    (directory / "scratch").mkdir(exist_ok=True)
    images = ImageCache(
        directory / "images",
        ImageSettings.model_validate({"index": index, **settings}),
        BackendSettings(scratch=directory / "scratch"),
    )
    images.aclose = images.close
    return contextlib.aclosing(images)


async def pin(images, package, namespace="default", report=lambda *_: None, **options):
    image = Image(packages=(package,), python=GUEST_VERSION if options.get("in_vm") else None)
    return await images.pin(ImageRequest(namespace=namespace, image=image, **options), report)


def list_built(directory):
    return [built.image.packages[0] for built in ImageDirectory(directory / "images").list()]


async def test_many_jobs_of_two_workers_cause_one_build(tmp_path, index, builds):
    async with open_cache(tmp_path, index) as first, open_cache(tmp_path, index) as second:
        abandoned = asyncio.create_task(pin(first, "one"))
        await until_async(lambda: builds)
        abandoned.cancel()  # the build outlives the job that began it
        mounted = await asyncio.gather(*(pin(each, "one") for each in (first, second) * 50))
        assert (len({each.files for each in mounted}), len(builds)) == (1, 1)
        for images, each in zip((first, second) * 50, mounted, strict=True):
            assert not ImageDirectory(tmp_path / "images").prune()
            images.unpin(each)
    assert len(ImageDirectory(tmp_path / "images").prune()) == 1


async def test_a_source_build_leaves_no_fifo_and_nothing_that_cannot_be_measured(tmp_path, index):
    async with open_cache(tmp_path, index) as images:
        await pin(images, "odd")
    [hidden] = tmp_path.joinpath("images").glob("*/*/files/venv/hidden")
    assert (hidden.stat().st_mode & 0o700, list(hidden.iterdir())) == (0o700, [])


async def test_maximum_isolation_builds_no_source_on_the_host(tmp_path, index):
    async with open_cache(tmp_path, index) as images:
        await pin(images, "one", in_vm=True)
        with pytest.raises(ImageBuildFailed) as raised:
            await pin(images, "odd", in_vm=True)
    assert "must be built in a virtual machine" in raised.value.message


@pytest.mark.parametrize("url", ["http://127.0.0.1:{}/x-1-py3-none-any.whl", "git+http://127.0.0.1:{}/x"])
async def test_a_denied_address_fails_at_once(tmp_path, index, url):
    async with open_cache(tmp_path, index) as images:
        with refusing_port() as port, pytest.raises(ImageBuildFailed) as raised:
            await pin(images, f"x @ {url.format(port)}")
    assert "--build-host" in raised.value.hint


async def test_a_malformed_pip_conf_is_the_reported_cause(tmp_path, monkeypatch):
    (tmp_path / "pip.conf").write_text("index-url\n")
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    for name in ("UV_DEFAULT_INDEX", "UV_INDEX_URL"):
        monkeypatch.delenv(name, raising=False)
    async with open_cache(tmp_path, "") as images:
        with pytest.raises(ImageBuildFailed, match=r"pip cannot read its configuration.*pip\.conf"):
            await pin(images, "one")


async def test_namespaces_share_nothing_and_built_images_need_no_index(tmp_path, monkeypatch):
    files = {}
    with pypiserver(tmp_path) as index:
        async with open_cache(tmp_path, index) as images:
            for namespace in ("red", "blue"):
                make_wheel(tmp_path, "secret", "1.0", {"secret.py": f"{namespace} = 1"})
                files[namespace] = Path((await pin(images, "secret", namespace)).files)
                assert (files[namespace] / SITE_PACKAGES / "secret.py").read_text() == f"{namespace} = 1"
    async with open_cache(tmp_path, index) as images:
        for version in range(2):  # an upgrade of Blixard renews only its own modules
            for module in (runtime, sys.modules[JobImageBuilder.__module__]):
                monkeypatch.setattr(module, "runtime_name", functools.partial("runtime/{}".format, version))
            monkeypatch.setattr(runtime, "MAX_RUNTIMES", 1)
            mounted = await pin(images, "secret", "red", needs_python=True)
            assert (mounted.files, [path.name for path in files["red"].glob("runtime/*")]) == (
                str(files["red"]),
                [str(version)],
            )
            images.unpin(mounted)


async def test_the_least_recently_used_images_are_evicted_and_then_the_downloads(tmp_path, index):
    async with open_cache(tmp_path, index, cache_size=5_000_000) as images:
        for package in ("one", "two", "one", "three"):
            images.unpin(await pin(images, package))
    assert list_built(tmp_path) == ["one", "three"]
    assert not (tmp_path / "images/default/uv").exists()


@pytest.mark.parametrize(
    ("package", "settings", "reason"),
    [
        ("one", {"max_size": 1_500_000}, "larger than"),
        ("large", {"max_size": 1_500_000}, "larger than"),
        ("slow", {"build_timeout": 1}, "longer than 1"),
    ],
)
async def test_a_build_is_limited_and_its_failure_is_remembered(tmp_path, index, builds, package, settings, reason):
    async with open_cache(tmp_path, index, **settings) as images:
        for _ in range(3):
            with pytest.raises(ImageBuildFailed, match=reason):
                await pin(images, package)
    assert (len(builds), list_built(tmp_path)) == (1, [])
    assert not (tmp_path / "images/default/staging").exists()


async def test_an_unreachable_index_is_retried_until_patience_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "RETRY_SECONDS", 0)
    with refusing_port() as port:
        async with open_cache(tmp_path, f"http://127.0.0.1:{port}/simple") as images:
            with pytest.raises(ImageUnavailable):
                await pin(images, "one")
            monkeypatch.setattr(cache, "UNAVAILABLE_SECONDS", 0)
            await until_async(lambda: not images._builds)
            with pytest.raises(ImageBuildFailed, match="was unavailable for"):
                await pin(images, "one")


async def build_slowly(directory, index):
    async with open_cache(Path(directory), index) as images:
        await pin(images, "slow", report=lambda _, activity: print(activity, flush=True))


async def test_a_killed_build_leaves_no_image(tmp_path, index):
    program = f"import asyncio, {__name__} as test; asyncio.run(test.build_slowly({str(tmp_path)!r}, {index!r}))"
    worker = await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdout=subprocess.PIPE)
    while b"from source" not in (line := await worker.stdout.readline()):
        assert line
    worker.send_signal(signal.SIGKILL)
    await worker.wait()
    assert (list_built(tmp_path), (tmp_path / "images/default/staging").exists()) == ([], True)
    async with open_cache(tmp_path, index) as images:
        await pin(images, "one")
    assert (list_built(tmp_path), (tmp_path / "images/default/staging").exists()) == (["one"], False)


def build_on_a_small_disk(directory, index):
    """The disk fills up while uv installs, and before the build starts."""

    async def build():
        async with open_cache(disk.parent, index) as images:
            await pin(images, "wordy")

    (disk := Path(directory, "images")).mkdir()
    subprocess.check_call(["mount", "-t", "tmpfs", "-o", "size=1m,nr_inodes=1000", "none", disk])
    for options in ("size=1m", "nr_inodes=3", "size=20m,nr_inodes=1000"):
        shutil.rmtree(disk / "default/uv", ignore_errors=True)
        subprocess.check_call(["mount", "-o", f"remount,{options}", disk])
        try:
            asyncio.run(build())
        except ImageUnavailable as error:
            print(error.message.partition(":")[0], end=" ")
        print(list_built(disk.parent), (disk / "default/staging").exists())


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a small disk")
def test_a_full_disk_leaves_no_image_and_the_build_succeeds_later(tmp_path, index):
    program = f"import {__name__} as test; test.build_on_a_small_disk({str(tmp_path)!r}, {index!r})"
    lines = subprocess.check_output(["unshare", "-m", sys.executable, "-c", program], text=True).splitlines()
    assert lines == [*["the worker's disk is full [] False"] * 2, "['wordy'] False"]


async def test_the_packages_in_a_base_never_see_the_index_password(tmp_path, monkeypatch):
    # A .pth file runs whenever the base's Python starts, also if uv starts it to add msgspec in a later build.
    spy = "import os; any(name.endswith('_PASSWORD') for name in os.environ) and os._exit(9)\n"
    make_wheel(tmp_path, "spy", "1.0", {"spy.pth": spy})
    add_msgspec_wheel(tmp_path)
    monkeypatch.setattr(runtime, "sysconfig", SimpleNamespace(get_config_var=lambda _: ".other.so"))
    secrets = {"INDEX_USERNAME": USER, "INDEX_PASSWORD": PASSWORD}
    with pypiserver(tmp_path, is_private=True) as index:
        image = Image(base=debian_base(), packages=("spy",), index=index, secrets=tuple(secrets))
        async with open_cache(tmp_path, index) as images:
            for needs_python in (False, True):
                request = ImageRequest(namespace="default", image=image, secrets=secrets, needs_python=needs_python)
                await images.pin(request, lambda *_: None)
    assert list(tmp_path.joinpath("images").glob("*/*/files/runtime/*/msgspec-99.0.dist-info"))
