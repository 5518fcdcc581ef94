"""Snapshots and forks of persistent sandboxes."""

import asyncio
import io
import tarfile

import pytest

from blixard import AsyncSandbox, Client, Image, Sandbox, errors
from blixard.client.opening import open_client
from blixard.domain.grants import Grants
from blixard.domain.rules.limits import MIB
from tests.seeds import seeded

PREPARE = """
mkdir -p 'a b/empty' && echo work > 'a b/file' && echo home > ~/.profile && echo lost > /tmp/file
cp 'a b/file' tool && chmod 750 tool && touch -d @1000000 tool && ln tool hard && ln -s /etc/hosts link
mkfifo pipe && chmod 555 'a b'
"""
LIST = (
    r"find . ~ -mindepth 1 ! -type p -printf '%p %y %m %n %l\n' | sort; stat -c %Y tool; cat 'a b/file' hard ~/.profile"
)


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("BLIXARD_SANDBOX__DISK", "16MiB")
        patch.setenv("BLIXARD_SANDBOX__LINGER", "0")
        data_dir = tmp_path_factory.mktemp("snapshots") / "data"
        with Client(lambda: open_client(data_dir=data_dir)) as client:
            yield client


def test_a_snapshot_restores_the_working_and_home_directories(client):
    large = seeded().randbytes(3 * MIB)
    with Sandbox.create(files={"large": large, "replaced": "old"}, client=client) as box:
        box.commands.run(PREPARE, check=True)
        expected = box.commands.run(LIST, check=True).stdout
        box.pause()
        assert box.snapshot("prepared").image.files
    with Sandbox.create(image="prepared", files={"replaced": "new"}, client=client) as box:
        assert box.commands.run(LIST, check=True).stdout == expected
        assert (box.files.read_bytes("large"), box.files.read("replaced")) == (large, "new")
        assert box.commands.run("test -e /tmp/file").exit_code == 1
        assert box.run_code("import pytest").error is None  # still the host's packages


def test_a_fork_has_the_same_options_and_its_own_files(client):
    with Sandbox.create(env={"MODE": "fast"}, files={"file": "one"}, client=client) as box, box.fork() as fork:
        assert fork.commands.run("cat file; echo $MODE; echo two > file").stdout == "onefast\n"
        assert box.files.read("file") == "one"


def test_a_fork_reports_an_image(client):
    with Sandbox.create(client=client) as box, box.fork() as first, first.fork() as fork:
        fork.pause()
        image = fork.info().image
        assert image.files
        assert fork.run_code("import pytest").error is None  # still the host's packages
        with pytest.raises(errors.InvalidRequest, match="does not contain its files"):
            Sandbox.create(image=image, client=client)


def test_snapshots_of_the_same_files_have_different_digests(client):
    with Sandbox.create(client=client) as box:
        assert box.snapshot("first").digest != box.snapshot("second").digest
    Sandbox.create(client=client, image="first").kill()


def test_a_snapshot_leaves_out_granted_paths(client, tmp_path):
    (tmp_path / "granted").write_text("host")
    with Sandbox.create(files={"file": "one"}, client=client) as box:
        box.commands.run("mkdir ~/mounted", check=True)
        grants = Grants(read=(str(tmp_path),), places={str(tmp_path): "/home/job/mounted"})
        client.sandboxes.extend(box.id, grants=grants)
        assert box.files.read("~/mounted/granted") == "host"
        files = box.snapshot("mounts").image.files
    with tarfile.open(fileobj=io.BytesIO(client.get_blob(files))) as archive:
        assert archive.getnames() == ["work/file"]


def test_an_async_sandbox_can_be_forked(client):
    async def work():
        async with await AsyncSandbox.create(files={"file": "one"}, client=client) as box, await box.fork() as fork:
            return await fork.files.read("file"), (await fork.snapshot("async")).name

    assert asyncio.run(work()) == ("one", "async")


def test_a_sandbox_that_has_or_had_secrets_is_refused(client):
    client.secrets.set("API_KEY", "open sesame")
    with Sandbox.create(secrets=["API_KEY"], client=client) as box:
        with pytest.raises(errors.InvalidRequest, match="a sandbox with secrets"):
            box.snapshot("secret")
        client.sandboxes.extend(box.id, secrets=())
        with pytest.raises(errors.InvalidRequest, match="a sandbox with secrets"):
            box.fork()


def test_a_snapshot_is_limited_in_size(client):
    with Sandbox.create(client=client) as box:
        box.commands.run("truncate -s 17M sparse", check=True)
        with pytest.raises(errors.InvalidRequest, match="exceed the limit of 16 MiB"):
            box.snapshot("large")
        box.files.remove("sparse")
        box.snapshot("large")


def pack(*entries):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, content in entries:
            entry = tarfile.TarInfo(name)
            if isinstance(content, str):
                entry.type, entry.linkname = tarfile.SYMTYPE, content
                archive.addfile(entry)
                continue
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


@pytest.mark.parametrize(
    ("archive", "message"),
    [
        (b"not an archive", "not a valid archive"),
        (pack(("out/file", b"x")), "outside"),
        (pack(("work/../out/file", b"x")), "outside"),
        (pack(("work/link", "/out"), ("work/link/file", b"x")), "outside"),
        (pack(("work/link", "/out/file"), ("work/link", b"x")), "outside"),
        (pack(("work/zeros", bytes(17 * MIB))), "exceed the limit"),
    ],
    ids=["garbage", "elsewhere", "parent", "below-link", "through-link", "large"],
)
def test_a_bad_archive_leaves_no_sandbox_and_no_file(client, tmp_path, archive, message):
    tmp_path.chmod(0o777)
    with pytest.raises(errors.InvalidRequest, match=message):
        Sandbox.create(image=Image(files=client.put_blob(archive)), allow_write=[f"{tmp_path}:/out"], client=client)
    assert (Sandbox.list(client=client), list(tmp_path.iterdir())) == ([], [])
