"""A virtual machine gets the packages and the base of an image as disks."""

import functools
import json
import platform
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from blixard.client.lock_files import load_image
from blixard.config.settings import ImageSettings, Settings
from blixard.domain.image import Image
from blixard.domain.payload import CommandPayload
from blixard.errors import ImageBuildFailed
from blixard.execution.images.cache import ImageCache
from blixard.execution.images.contract import ImageRequest
from blixard.execution.worker.job_images import get_guest_image
from blixard.infrastructure import ProductionInfrastructureFactory
from tests.support.microvm import (
    busybox_layout,
    machines,
    service,  # noqa: F401 -- a fixture
    vm_settings,
)
from tests.wheels import make_wheel

JOB = """
import greeting, subprocess, sys
def job():
    flags = open(greeting.__cached__, "rb").read(8)[4]  # 1: valid whatever the source's timestamp is
    return [greeting.VERSION, subprocess.check_output(["greet"], text=True), flags, sys.orig_argv[0] == sys.executable]
"""


@pytest.fixture
def index(tmp_path):
    sources = {f"msgspec/{path.name}": path.read_bytes() for path in Path(msgspec.__file__).parent.glob("*.*")}
    for name, options in (("greeting", {"scripts": "greet = greeting:main"}), ("msgspec", {"files": sources})):
        (tmp_path / name).mkdir()
        make_wheel(tmp_path / name, name, "99.0", **options)
    handler = functools.partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
async def vm_cache(service, tmp_path):  # noqa: F811 -- the fixture
    """An image cache whose builds can use virtual machines."""
    settings = Settings.model_validate({"storage": {"data_dir": tmp_path}, "vm": vm_settings(tmp_path / "vm")})
    get_vms = ProductionInfrastructureFactory(settings).create_vm_service
    cache = ImageCache(service.root / "images", ImageSettings(), service.settings, get_vms)
    yield cache
    await cache.close()


@pytest.mark.release
async def test_a_function_and_its_commands_find_the_packages(service, index):  # noqa: F811 -- the fixture
    cache = ImageCache(service.root / "images", ImageSettings(), service.settings)
    for executes in (False, True):
        image = get_guest_image(Image(packages=("greeting", *["msgspec"] * executes), index=index))
        mounted = await cache.pin(ImageRequest(namespace="default", image=image, in_vm=True), lambda *_: None)
        outcome, _ = await service.run(msgspec.structs.replace(service.function(JOB), image=mounted))
        cache.unpin(mounted)
        assert outcome.error is None
        assert json.loads(bytes(outcome.result)) == ["99.0", "99.0\n", 1, executes]
    outcome, _ = await service.run(service.function(JOB))
    assert "greeting" in outcome.error.message


@pytest.mark.release
@pytest.mark.timeout(600)
async def test_a_host_needs_no_python_of_the_guests_version(service, vm_cache, index, tmp_path, monkeypatch):  # noqa: F811 -- the fixture
    monkeypatch.setattr("blixard.execution.images.cache.find_python", Mock(side_effect=ImageBuildFailed("none")))
    monkeypatch.setattr("blixard.execution.images.packages.is_worker_python", lambda _: False)
    # uv would install these newer versions if it took the host's Python or a newer C library for the guest's.
    for version, tag in (("100.0", "cp314-cp314-linux_x86_64"), ("101.0", "cp311-cp311-manylinux_2_39_x86_64")):
        wheel = make_wheel(tmp_path / "greeting", "greeting", version)
        wheel.rename(wheel.with_name(f"greeting-{version}-{tag}.whl"))
    image = get_guest_image(Image(packages=("greeting",), index=index))
    mounted = await vm_cache.pin(ImageRequest(namespace="default", image=image, in_vm=True), lambda *_: None)
    outcome, _ = await service.run(msgspec.structs.replace(service.function(JOB), image=mounted))
    vm_cache.unpin(mounted)
    assert mounted.disks.layer is not None
    assert outcome.error is None
    assert json.loads(bytes(outcome.result)) == ["99.0", "99.0\n", 1, False]


@pytest.mark.release
async def test_a_console_script_finds_the_projects_code(service, index, tmp_path):  # noqa: F811 -- the fixture
    project = '[project]\nname = "shop"\nversion = "1"\nscripts.shop = "jobs:job"\n[tool.uv]\npackage = true'
    (tmp_path / "pyproject.toml").write_text(project)
    image, blob = load_image(get_guest_image(Image(lock=tmp_path / "pyproject.toml", index=index)))
    (tmp_path / "blob").write_bytes(blob)
    request = ImageRequest(namespace="default", image=image, lock=tmp_path / "blob", in_vm=True)
    cache = ImageCache(service.root / "images", ImageSettings(), service.settings)
    mounted = await cache.pin(request, lambda *_: None)
    call = service.function("def job(): return 7")
    spec = msgspec.structs.replace(call.spec, payload=CommandPayload(argv=("shop",), bundle=call.spec.payload.bundle))
    outcome, _ = await service.run(msgspec.structs.replace(call, spec=spec, arguments=b"[]", image=mounted))
    cache.unpin(mounted)
    assert outcome.exit_code == 7


async def test_a_base_is_built_and_run_in_vms(service, vm_cache, tmp_path):  # noqa: F811 -- the fixture
    commands = ["uname -r > /kernel; id -u >> /kernel", "chown 7:7 /kernel; chmod 4755 /kernel"]
    image = Image(base=busybox_layout(tmp_path / "base"), commands=commands)
    mounted = await vm_cache.pin(ImageRequest(namespace="default", image=image, in_vm=True), lambda *_: None)
    assert machines() == []
    call = service.function("")
    script = "uname -r; cat /kernel; stat -c %u:%a /kernel /bin/busybox; id -un; echo $FROM; touch /x || touch x /tmp/x"
    spec = msgspec.structs.replace(call.spec, payload=CommandPayload(argv=("sh", "-c", f"{script}; test -e x")))
    outcome, seen = await service.run(msgspec.structs.replace(call, spec=spec, arguments=b"[]", image=mounted))
    vm_cache.unpin(mounted)
    assert outcome.error is None
    kernel, *rest = seen.stdout.split()
    assert kernel != platform.release()
    assert rest == [kernel, "0", "7:4755", "0:755", "job", "base"]


def test_another_python_is_refused():
    with pytest.raises(ImageBuildFailed, match="virtual machines have Python"):
        get_guest_image(Image(python=">=3.14"))
