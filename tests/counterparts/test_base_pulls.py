"""The layer cache, logins, proxies and archives, with Debian's docker-registry, skopeo and Apache."""

import asyncio
import json
import os
import shutil
import socket
import subprocess
import sys
import tarfile

import pytest

from blixard.domain.network.host import parse_host
from blixard.domain.network.registry import parse_base
from blixard.errors import ImageBuildFailed
from blixard.execution.backends.sandbox.host_forwarder import HostForwarder
from blixard.execution.images.layers import zstd
from blixard.execution.images.registry import pull
from blixard.execution.images.store import LAYERS, ImageDirectory
from blixard.execution.images.unpack import unpack_base
from tests.counterparts.base_rig import LOGIN, busybox_base, registries, skopeo_copy
from tests.oci_files import add_image, file, layer, tag
from tests.ports import hold_ports
from tests.support.certificates import make_certificate
from tests.support.processes import answers
from tests.waiting import PATIENCE, until

GIB = 1 << 30


@pytest.fixture(scope="module")
def registry():
    with registries() as started:
        started.push(busybox_base(), "team/busybox:latest")
        yield started


async def pull_into(layout, reference, login=LOGIN):
    return await pull(parse_base(reference), layout, login=login, hosts=(), max_bytes=GIB, report=print)


def read_blobs(layout):
    return {path.name: path.read_bytes() for path in layout.glob("blobs/*/*")}


async def test_cache_is_repaired_and_equals_skopeo(registry, tmp_path):
    reference, ours = f"{registry.basic}/team/busybox", tmp_path / "ours"
    login = ("--src-tls-verify=false", "--src-creds", ":".join(LOGIN))
    skopeo_copy(*login, f"docker://{reference}", f"oci:{tmp_path}/theirs")
    expected = read_blobs(tmp_path / "theirs")
    await pull_into(ours, reference)
    name, content = max(expected.items(), key=lambda item: len(item[1]))
    for damaged in (content[:1000], bytes(1000), bytes(len(content)), content + b"more"):
        (ours / "blobs/sha256" / name).write_bytes(damaged)
        await pull_into(ours, reference)
        assert read_blobs(ours) == expected
    assert f'" 206 {len(content) - 1000} ' in registry.access_log.read_text()
    with pytest.raises(ImageBuildFailed, match=r"HTTP 401 \(authentication required\)"):
        await pull_into(ours, reference, login=None)


async def test_layers_are_evicted_unless_a_build_runs(registry, tmp_path):
    directory = ImageDirectory(tmp_path)
    for namespace in ("used", "idle", "used"):
        await pull_into(tmp_path / namespace / LAYERS, f"{registry.basic}/team/busybox")
    directory.prune(sum(blob.size for blob in directory.list_blobs()) // 2)
    lock = directory.lock_builds("used")
    directory.prune()
    assert {blob.namespace for blob in directory.list_blobs()} == {"used"}
    lock.release()
    directory.prune()
    assert not list(directory.list_blobs())


async def test_https_to_http_suggests_the_scheme(registry, tmp_path):
    with pytest.raises(ImageBuildFailed) as caught:
        await pull_into(tmp_path, f"https://{registry.basic}/team/busybox")
    assert f"http://{registry.basic}/" in caught.value.hint


@pytest.fixture
def blixard(registry, tmp_path):
    """Runs the command line as a user who has logged in to the registry."""
    login = ["skopeo", "login", "--tls-verify=false", "--authfile", tmp_path / "config.json"]
    subprocess.run([*login, "-u", LOGIN[0], "-p", LOGIN[1], registry.basic], check=True)

    def run(*arguments, namespaces="default"):
        env = os.environ | {"DOCKER_CONFIG": str(tmp_path), "BLIXARD_IMAGES__DOCKER_LOGIN_NAMESPACES": namespaces}
        command = [sys.executable, "-m", "blixard", "--data-dir", tmp_path / "data", *arguments]
        done = subprocess.run(
            command, env=env, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=PATIENCE
        )
        return done.stderr if done.returncode else done.stdout

    return run


@pytest.mark.release
def test_second_image_downloads_nothing(registry, blixard, tmp_path):
    base, show = ("--base", f"{registry.basic}/team/moving:1"), ("--", "sh", "-c", "echo $GREETING")
    registry.push(busybox_base(), "team/moving:1")
    before = registry.count_downloads()
    assert blixard("run", *base, *show) == "hello from busybox\n"
    assert (downloads := registry.count_downloads()) > before
    layout = shutil.copytree(busybox_base(), tmp_path / "moved")
    subprocess.run(["umoci", "config", "--image", layout, "--config.env", "GREETING=moved"], check=True)
    registry.push(layout, "team/moving:1")
    assert blixard("run", *base, "--run", "true", *show) == "hello from busybox\n"
    assert registry.count_downloads() == downloads
    blixard("image", "build", "newest", *base)
    assert blixard("run", "--image", "newest", *show) == "moved\n"
    assert registry.count_downloads() == downloads + 2  # the manifest and the configuration


def test_logins_serve_only_named_namespaces(registry, blixard):
    run = ("run", "--base", f"{registry.basic}/team/busybox")
    assert "blixard secret import-docker" in blixard(*run, "--", "echo", "ok", namespaces="other")
    stored = json.loads(blixard("secret", "import-docker", registry.basic, "--json"))
    secrets = [f"--build-secret={secret['name']}" for secret in stored]
    assert blixard(*run, *secrets, "--", "echo", "ok", namespaces="other") == "ok\n"


@pytest.fixture
def proxy(tmp_path, monkeypatch):
    """Sets Apache as the proxy, also for loopback. Yields a function that sets the password to send."""
    modules = ("mpm_event", "authz_core", "proxy", "proxy_connect")
    with hold_ports() as port:
        (tmp_path / "conf").write_text(
            "".join(f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n" for name in modules)
            + f"ServerName localhost\nServerRoot {tmp_path}\nPidFile pid\nErrorLog errors\nListen 127.0.0.1:{port}\n"
            "ProxyRequests On\nAllowCONNECT 1024-65535\n<Proxy *>\n"
            "Require expr \"%{HTTP:Proxy-Authorization} == 'Basic ' . base64('me:p@ss')\"\n</Proxy>\n"
        )

        def set_password(password):
            url = f"http://me:{password}@127.0.0.1:{port}"
            monkeypatch.setattr("blixard.execution.backends.network.upstream_proxy.find_proxy", lambda *_: url)

        with subprocess.Popen(["apache2", "-X", "-f", tmp_path / "conf"], start_new_session=True) as process:
            try:
                until(lambda: answers(port))
                yield set_password
            finally:
                process.kill()


async def without_dns(*_):
    raise socket.gaierror


async def test_pull_through_proxy(proxy, tmp_path, monkeypatch):
    certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"
    make_certificate(certificate, key)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    monkeypatch.setattr("blixard.execution.images.registry_session.resolve", without_dns)
    with registries({"certificate": str(certificate), "key": str(key)}) as secure:
        secure.push(busybox_base(), "app:latest")
        proxy("wrong")
        with pytest.raises(ImageBuildFailed, match="proxy responded with HTTP 403"):
            await pull_into(tmp_path, f"https://{secure.basic}/app")
        proxy("p%40ss")
        assert (await pull_into(tmp_path, f"https://{secure.basic}/app")).partition(":")[2] in read_blobs(tmp_path)


@pytest.mark.parametrize("password", ["p%40ss", "wrong"])
async def test_build_through_proxy(proxy, registry, password):
    proxy(password)
    listener, warnings = socket.create_server(("127.0.0.1", 0)), []
    forwarder = HostForwarder([parse_host(registry.basic)], [listener], warnings.append, without_dns, uses_proxy=True)
    reader, writer = await asyncio.open_connection(*listener.getsockname())
    if password == "wrong":
        assert await reader.read() == b""
        assert "proxy responded with HTTP 403" in warnings[0]
    else:
        writer.write(b"GET /v2/ HTTP/1.0\r\n\r\n")
        assert b"401" in await reader.readline()
    writer.close()
    await forwarder.close()


@pytest.fixture
def archive(tmp_path):
    """A `docker save` archive of web:latest and team/batch:latest. skopeo can write only one image at a time."""
    entries, manifest = [], []
    for name in ("web", "team/batch"):
        layout = tag(tmp_path, latest=add_image(tmp_path, layer(file("name", f"I am {name}".encode()))))
        (one := tmp_path / "one.tar").unlink(missing_ok=True)
        skopeo_copy(f"oci:{layout}", f"docker-archive:{one}:{name}:latest")
        with tarfile.open(one) as saved:
            files = {member.name: saved.extractfile(member).read() for member in saved if member.isfile()}
        manifest += json.loads(files.pop("manifest.json"))
        entries += [file(*each) for each in files.items()]
    (tmp_path / "both.tar").write_bytes(layer(*entries, file("manifest.json", json.dumps(manifest).encode())))
    return tmp_path / "both.tar"


def unpack(archive, suffix):
    (root := archive.with_name("root")).mkdir(exist_ok=True)
    base = parse_base(f"{archive}{suffix}")
    unpack_base(base.path, base.tag, str(root), GIB)
    return (root / "name").read_text()


def test_archive_with_two_images(archive):
    with pytest.raises(subprocess.CalledProcessError):
        skopeo_copy(f"docker-archive:{archive}", f"dir:{archive}.copy")
    for suffix in ("", ":latest"):
        with pytest.raises(ImageBuildFailed, match=r"choose one image.*team/batch:latest"):
            unpack(archive, suffix)
    assert unpack(archive, ":team/batch:latest") == unpack(archive, ":batch") == "I am team/batch"
    (compressed := archive.with_suffix(".tar.zst")).write_bytes(zstd.compress(archive.read_bytes()))
    assert unpack(compressed, ":web:latest") == "I am web"


def test_changed_archive(archive):
    archive.write_bytes(archive.read_bytes().replace(b"I am web", b"I am wet"))
    with pytest.raises(subprocess.CalledProcessError):
        skopeo_copy(f"docker-archive:{archive}:web:latest", f"dir:{archive}.copy")
    with pytest.raises(ImageBuildFailed, match="does not match its digest"):
        unpack(archive, ":web")
