"""Base images from Debian's docker-registry, compared with umoci, and jobs in them as root and as an ordinary user."""

import importlib.util
import os
import shutil
import stat
import subprocess
import tempfile
from pathlib import Path

import msgspec
import pytest

from blixard import Sandbox
from blixard.domain.grants import Grants
from blixard.domain.image import PIN_FUNCTION, Image, ImagePins
from blixard.domain.network.host import parse_host
from blixard.domain.network.registry import parse_base
from blixard.domain.payload import CommandPayload, FunctionPayload
from blixard.errors import ImageBuildFailed, InvalidRequest
from blixard.execution.images.registry import pull
from blixard.execution.images.unpack import unpack_base
from blixard.protocol.boxes import TerminalSize
from blixard.sdk.sandbox_requests import build_command_request
from tests import oci_files
from tests.counterparts.base_rig import (
    LOGIN,
    add_msgspec_wheel,
    apt_repository,
    busybox_base,
    debian_base,
    registries,
    skopeo_copy,
)
from tests.counterparts.image_rig import UID, start_site
from tests.counterparts.index_rig import make_wheel, pypiserver
from tests.oci_files import file, layer, symlink
from tests.support.certificates import make_certificate
from tests.support.sandboxes import fetch
from tests.waiting import PATIENCE

SECRETS = ("REGISTRY_USERNAME", "REGISTRY_PASSWORD")
GIB = 1 << 30


@pytest.fixture(scope="module")
def shared():
    """A directory that an ordinary user's worker can read."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture(scope="module")
def layered(shared):
    """BusyBox plus umoci's layers, which add, replace and remove directories."""
    layout = shutil.copytree(busybox_base(), shared / "layered")
    for name in ("old", "new"):
        (shared / name).mkdir()
        (shared / name / name).write_text(name)
    insert = ("umoci", "insert", "--rootless", "--image", f"{layout}:latest")
    for arguments in (
        (shared / "old", "/app"),
        (shared / "old", "/gone"),
        (shared / "old", "/home/user"),
        ("--opaque", shared / "new", "/app"),
        ("--whiteout", "/gone"),
    ):
        subprocess.run([*insert, *arguments], check=True)
    subprocess.run(["chmod", "-R", "a+rX", layout], check=True)
    return layout


@pytest.fixture(scope="module")
def registry(layered):
    with registries() as started:
        started.push(debian_base(), "team/debian:13")
        started.push(layered, "team/app:latest")
        started.push(layered, "public/app:docker", "--format", "v2s2")
        yield started


@pytest.fixture(scope="module")
def index(shared):
    (packages := shared / "packages").mkdir()
    make_wheel(packages, "greeting", "1.0", scripts="greeting = greeting:main")
    add_msgspec_wheel(packages)
    with pypiserver(packages) as url:
        yield url


@pytest.fixture(scope="module", params=dict.fromkeys([None, UID]), ids=lambda uid: "ordinary" if uid else "own")
def site(request, index):
    for started in start_site(index, request.param, max_size="400MiB"):
        for name, value in zip(SECRETS, LOGIN, strict=True):
            started.client.secrets.set(name, value)
        yield started


def describe(root):
    """Return the type, content, permissions and time of each file that an unprivileged umoci would unpack."""
    found = {}
    for directory, directories, names in os.walk(root):
        for path in (Path(directory, name) for name in (*directories, *names)):
            status, name = path.lstat(), str(path.relative_to(root))
            if name.partition("/")[0] in {"dev", "proc", "run", "tmp", "work"}:
                continue
            if path.is_symlink():
                found[name] = path.readlink()
            elif path.is_file():
                found[name] = (hash(path.read_bytes()), status.st_mode & 0o155, int(status.st_mtime), status.st_nlink)
            else:
                found[name] = stat.S_IFMT(status.st_mode)
    return {name: each for name, each in found.items() if name not in {"etc", "etc/hosts", "etc/resolv.conf"}}


def assert_like_umoci(source, original, directory):
    (root := directory / "root").mkdir()
    assert unpack_base(str(source), None, str(root), GIB).environment["GREETING"].startswith("hello from")
    subprocess.run(["umoci", "unpack", "--rootless", "--image", original, directory / "umoci"], check=True)
    expected = describe(directory / "umoci/rootfs")
    assert len(expected) > 200
    assert describe(root) == expected


async def pull_from(registry, reference, directory, login=LOGIN):
    hosts = [parse_host(registry.token_service)]
    await pull(parse_base(reference), directory / "pulled", login=login, hosts=hosts, max_bytes=GIB, report=print)
    return directory / "pulled"


@pytest.mark.release
async def test_debian_behind_a_password_equals_umocis_tree(registry, tmp_path):
    pulled = await pull_from(registry, f"{registry.basic}/team/debian:13", tmp_path)
    assert_like_umoci(pulled, debian_base(), tmp_path)


@pytest.mark.parametrize(("name", "login"), [("team/app", LOGIN), ("public/app:docker", None)])
async def test_tokens_work_with_and_without_a_login(registry, layered, tmp_path, name, login):
    assert_like_umoci(await pull_from(registry, f"{registry.tokens}/{name}", tmp_path, login), layered, tmp_path)
    assert [path.name for path in (tmp_path / "root/app").iterdir()] == ["new"]


async def test_https_needs_a_trusted_certificate(layered, tmp_path, monkeypatch):
    certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"
    make_certificate(certificate, key)
    with registries({"certificate": str(certificate), "key": str(key)}) as secure:
        secure.push(layered, "team/app:latest")
        with pytest.raises(ImageBuildFailed, match=r"certificate of 127\.0\.0\.1 is not trusted"):
            await pull_from(secure, f"https://{secure.basic}/team/app", tmp_path / "untrusted")
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        assert_like_umoci(await pull_from(secure, f"https://{secure.basic}/team/app", tmp_path), layered, tmp_path)


async def test_zstd_layers(registry, layered, tmp_path):
    # Through a layout, because skopeo would reuse the gzip layers that the registry has.
    skopeo_copy("--dest-compress-format", "zstd", "--dest-compress", f"oci:{layered}", f"oci:{tmp_path}/zstd:latest")
    registry.push(tmp_path / "zstd", "team/zstd:1", "--preserve-digests")
    pulled = await pull_from(registry, f"{registry.basic}/team/zstd:1", tmp_path)
    assert any(blob.read_bytes().startswith(b"\x28\xb5\x2f\xfd") for blob in pulled.glob("blobs/*/*"))
    assert_like_umoci(pulled, layered, tmp_path)


@pytest.mark.parametrize("kind", ["docker-archive", "oci-archive"])
def test_archives(layered, tmp_path, kind):
    skopeo_copy(f"oci:{layered}", f"{kind}:{tmp_path}/saved.tar:app:1")
    assert_like_umoci(tmp_path / "saved.tar", layered, tmp_path)


async def test_an_index_selects_this_architecture(registry, tmp_path):
    other = oci_files.add_image(tmp_path, layer(file("other")), architecture="s390x")
    both = oci_files.add_index(tmp_path, other, oci_files.add_image(tmp_path, layer(file("ours"))))
    oci_files.tag(tmp_path, both=both, other=other)
    registry.push(f"{tmp_path}:both", "team/arch:both", "--all")
    registry.push(f"{tmp_path}:other", "team/arch:other")
    (root := tmp_path / "root").mkdir()
    unpack_base(str(await pull_from(registry, f"{registry.basic}/team/arch:both", tmp_path)), None, str(root), GIB)
    assert set(describe(root)) == {"ours"}
    with pytest.raises(ImageBuildFailed, match="for linux/s390x"):
        await pull_from(registry, f"{registry.basic}/team/arch:other", root)


@pytest.mark.parametrize("kind", ["basic", "tokens"])
@pytest.mark.parametrize(
    ("name", "login", "message"),
    [
        ("team/app", None, "HTTP 401.*log in with"),
        ("team/app", (LOGIN[0], "wrong"), "HTTP 401.*check the build secrets"),
        ("team/app:unknown", LOGIN, r"HTTP 404 \(manifest unknown\); check the name and tag"),
    ],
)
async def test_refusals_say_what_to_do(registry, tmp_path, kind, name, login, message):
    with pytest.raises(ImageBuildFailed, match=message):
        await pull_from(registry, f"{getattr(registry, kind)}/{name}", tmp_path, login)


def shell(site, image, line, **options):
    return site.submit(image, CommandPayload(argv=("sh", "-c", line)), [], **options)


def output_of(site, image, line, **options):
    job = shell(site, image, line, **options)
    error = site.client.result(job, timeout=PATIENCE).error
    assert error is None, f"{error.message}\n{site.output(job)}"
    return site.output(job)


def test_a_command_sees_only_its_base(site, registry):
    image = Image(base=f"{registry.basic}/team/app", secrets=SECRETS)
    line = (
        "echo $GREETING $(id -un) $(cat /app/new /home/user/old); ls / /home; "
        "touch ~/a /app/b; env | grep REGISTRY; true"
    )
    words = output_of(site, image, f"({line}) 2>&1").split("\n")
    assert " ".join(words) == (
        "hello from busybox job newold /: app bin dev etc home proc run sys tmp work  /home: job user "
        "touch: /app/b: Read-only file system "
    )
    assert "the image has no Python" in site.error(site.call(image, "version"))
    pins = msgspec.convert(site.result(site.submit(image, FunctionPayload(function=PIN_FUNCTION), [[], {}])), ImagePins)
    assert pins.base.startswith(f"{image.base}@sha256:")
    assert output_of(site, pins.apply(image), "cat /app/new") == "new"


def test_apt_and_packages_install_and_python_jobs_run_in_the_base(site, registry):
    with apt_repository() as repository:
        commands = (repository.setup, "apt-get update && apt-get install -y greeter", "mkdir /app && id -u > /app/user")
        image = Image(
            base=f"{registry.basic}/team/debian:13",
            commands=commands,
            packages=("greeting",),
            hosts=(repository.host,),
            secrets=SECRETS,
        )
        line = "greet; greeting; cat /app/user; id -un greeter; stat -c %a /usr/bin/greet /var/lib/greeter"
        assert output_of(site, image, line).split("\n") == [
            *("hello from greeter", "1.0", "0", "greeter", "755", "750", ""),
        ]
        expression = f"load('urllib.request').urlopen('http://{repository.host}/Packages').status"
        assert site.evaluate(image, expression, grants=Grants(hosts=(repository.host,))) == 200
    expression = "[sys.executable, sys.version[:4], version(), os.environ['GREETING'], load('socket').gethostname()]"
    expected = ["/usr/bin/python3", "3.13", "1.0", "hello from debian", "blixard"]
    assert site.evaluate(image, expression) == site.evaluate(image, expression, warm="fork") == expected
    assert site.output(site.script(image, expression)) == f"{expected}\n"
    assert site.evaluate(image, "load('socket').gethostbyname('blixard')") == "127.0.0.1"
    with Sandbox.create(image=image, client=site.client) as box:
        assert box.commands.run("greet").stdout == "hello from greeter\n"
        assert box.run_code("import greeting, sys; print(greeting.VERSION, sys.version[:4])").stdout == "1.0 3.13\n"


@pytest.fixture(scope="module")
def with_pip(shared):
    """Debian with pip and an entry point, and with a file in /bundle."""
    layout = shutil.copytree(debian_base(), shared / "with-pip")
    pip = Path(importlib.util.find_spec("pip").origin).parent
    for source, target in ((pip, "/usr/lib/python3/dist-packages/pip"), (__file__, "/bundle/file")):
        subprocess.run(["umoci", "insert", "--rootless", "--image", layout, source, target], check=True)
    subprocess.run(["umoci", "config", "--image", layout, "--config.entrypoint", "/start"], check=True)
    variable = ("--config.env", "PYTHONUSERBASE=/opt/user")
    subprocess.run(["umoci", "config", "--image", layout, "--tag", "moved", *variable], check=True)
    subprocess.run(["chmod", "-R", "a+rX", layout], check=True)
    make_wheel(shared / "packages", "greeting", "0.5")
    return layout


@pytest.mark.parametrize("tag", [pytest.param("latest", marks=pytest.mark.release), "moved"])
def test_pip_user_site_and_notes(site, with_pip, tag):
    install = "python3 -m pip install --break-system-packages"
    commands = (
        f"{install} greeting==1.0 && {install} --user greeting==0.5 && mkdir -p ~/.cache && touch ~/.cache/model",
        "python3 -m pip config --global set global.index-url own && python3 -m pip config list | grep -w own",
    )
    image = Image(base=f"{with_pip}:{tag}", commands=commands)
    output = output_of(site, image, "python3 -c 'import greeting; print(greeting.VERSION)'")
    assert output.endswith("0.5\n")
    assert all(text in output for text in ("entry point '/start'", "files in /bundle", "/root/.cache/model"))
    expression = "[version(), [each.version for each in load('importlib.metadata').distributions(name='greeting')]]"
    assert site.evaluate(image, expression) == ["0.5", ["0.5"]]


def test_a_build_command_reaches_nothing_of_the_host(site, layered, shared):
    commands = (
        f"! ls {shared} /../..{shared} /proc/1/root{shared} > /seen 2> /dev/null",
        "cut -d' ' -f5 /proc/self/mountinfo >> /seen; grep -E '^Cap(Eff|Bnd)' /proc/self/status | cut -f2 >> /seen",
        "mkfifo /app/pipe; mkdir /app/closed; echo x > /app/closed/a; chmod 0 /app/closed/a /app/closed",
        "echo kept > /tmp/a",
        "cat /tmp/a >> /app/new",
    )
    output = output_of(site, Image(base=str(layered), commands=commands), "cat /seen; ls /app; cat /app/*/a /app/new")
    lines = [line for line in output.split() if not line.startswith(("/dev", "/proc", "/run/blixard"))]
    only_dac_override = f"{2:016x}"
    assert lines == ["/", "/work", only_dac_override, only_dac_override, "closed", "new", "x", "newkept"]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"commands": ("true", "echo broken >&2; exit 3")}, "command 2 of 2 (echo broken >&2; exit 3) failed:\nbroken"),
        ({"commands": ("fallocate -l 900M /big; sleep 600",)}, "larger than 400"),
        ({"commands": ("wget http://packages.invalid/",)}, "--build-host"),
        ({"packages": ("greeting",)}, "the base has no python3"),
        ({"base": "/var/tmp/missing-base"}, "does not exist on this worker"),
    ],
    ids=["exit code", "size", "network", "no Python", "missing"],
)
def test_a_failed_build_says_why(site, layered, fields, message):
    assert message in site.error(shell(site, Image(**{"base": str(layered), **fields}), "true"))


def test_grants_are_mounted_below_directories_but_never_below_links(site, layered, shared):
    directory = Path(tempfile.mkdtemp(dir=shared))
    directory.chmod(0o777)
    (target := directory / "target").mkdir()
    target.chmod(0o777)
    layout = shutil.copytree(layered, directory / "layout")
    (directory / "links.tar").write_bytes(layer(*(symlink(name, str(target)) for name in ("var", "app/link", "home"))))
    subprocess.run(["umoci", "raw", "add-layer", "--image", layout, directory / "links.tar"], check=True)
    subprocess.run(["chmod", "-R", "a+rX", layout], check=True)
    image, granted = Image(base=str(layout)), str(shared / "old")

    def placed(place):
        return Grants(read=(granted,), places={granted: place})

    output = output_of(site, image, "cat /app/a/b/old /app/new; ls /app; touch ~/a", grants=placed("/app/a/b"))
    assert output == "oldnewa\nlink\nnew\n"
    for grants in (Grants(read=(granted,)), Grants(read=(f"/{granted}",)), placed("/app/link/a"), placed("/app/new/a")):
        error = site.client.result(shell(site, image, "true", grants=grants), timeout=PATIENCE).error
        assert (error.type, "PATH:MOUNT" in error.hint) == ("GrantRefused", True)
    assert list(target.iterdir()) == []


def test_a_layout_cannot_link_to_other_files_of_the_host(site, layered, shared):
    layout = Path(tempfile.mkdtemp(dir=shared))
    layout.chmod(0o755)
    shutil.copy(layered / "index.json", layout)
    (layout / "blobs").symlink_to(layered / "blobs")
    assert "is missing" in site.error(shell(site, Image(base=str(layout)), "true"))


def test_a_persistent_sandbox_needs_nothing_but_busybox(site, layered, tmp_path):
    """Its agent is a fork of the worker's Python, which cannot import anything more in a base."""
    (tmp_path / "page").mkdir()
    (tmp_path / "page" / f"{'ü' * 100}.txt").write_text("grüß")
    with Sandbox.create(image=Image(base=str(layered)), client=site.client) as box:
        box.files.upload(tmp_path / "page", "page")
        box.files.write("page/index.html", "served")
        assert len(box.files.list("page")) == 2
        assert box.commands.run("cat page/*.txt -; echo $GREETING", stdin=" ").stdout == "grüß hello from busybox\n"
        with pytest.raises(InvalidRequest, match="Read-only file system"):
            box.files.write("/app/new", "changed")
        terminal = msgspec.structs.replace(build_command_request("tty"), terminal=TerminalSize())
        site.client.sandboxes.start(box.id, terminal)
        assert box.commands.connect(terminal.id).wait().stdout.startswith("/dev/pts/")
        box.commands.run("httpd -p 8080 -h page", check=True)
        assert fetch(box.url(8080)).text == "served"
        box.pause()
        with box.fork() as fork:
            assert fork.commands.run("cat page/*.txt").stdout == "grüß"
