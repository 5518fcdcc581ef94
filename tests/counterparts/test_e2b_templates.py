"""E2B's unmodified client builds templates from a base image, a Debian repository and an index on loopback."""

import shutil
import subprocess

import pytest

from blixard import Image
from blixard.server.e2b.templates import MAX_BUILDS, MAX_COPIES
from tests.counterparts.base_rig import add_msgspec_wheel, apt_repository, busybox_base, debian_base, registries
from tests.counterparts.e2b_rig import PROGRAMS, run
from tests.counterparts.index_rig import make_wheel, pypiserver
from tests.counterparts.install import install
from tests.integration.serve_rig import running
from tests.ports import hold_ports
from tests.release import cells
from tests.support.e2b_port import E2bPort


@pytest.fixture(scope="module")
def repository():
    with apt_repository(provides="ca-certificates, sudo, curl, git") as repository:
        yield repository


@pytest.fixture(scope="module")
def registry():
    with registries() as started:
        started.push(debian_base(), "public/debian:13")
        yield started


@pytest.fixture(scope="module")
def port(tmp_path_factory, repository, registry):
    packages, data_dir = tmp_path_factory.mktemp("packages"), tmp_path_factory.mktemp("e2b") / "data"
    add_msgspec_wheel(packages)
    for version in ("1.0", "2.0"):
        make_wheel(packages, "tool", version)
    with pypiserver(packages) as index, hold_ports() as free:
        server = {"e2b_port": free, "e2b_hosts": [repository.host, registry.tokens, registry.token_service]}
        with running(data_dir, server, worker=True, others={"images": {"index": index}}):
            port = E2bPort(f"http://127.0.0.1:{free}", data_dir)
            with port.http:
                yield port


@pytest.fixture
def check(port, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda version, *words: run(
        port, [install("e2b_clients") / version / "bin/python", PROGRAMS / "templates.py", *words]
    )


@pytest.mark.timeout(300)
def test_a_template_has_its_system_packages_files_and_python_packages(check, repository, registry):
    check("newest", "system_packages", f"{registry.tokens}/public/debian:13", repository.setup)


@pytest.mark.release
@pytest.mark.timeout(300)
def test_a_dockerfile_gets_tools_from_an_allowed_mirror(check, repository, registry, tmp_path):
    base = shutil.copytree(debian_base(), tmp_path / "base")
    (sources := tmp_path / "sources").write_text(f"deb [trusted=yes] http://{repository.host}/ ./\n")
    subprocess.run(["umoci", "insert", "--image", base, sources, "/etc/apt/sources.list"], check=True)
    registry.push(base, "public/mirrored:13")
    check("newest", "dockerfile", f"{registry.tokens}/public/mirrored:13")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("version", cells(["newest", "older"], ci=["newest"]))
def test_snapshots_and_forks_keep_the_template_and_the_files(check, port, version):
    check(version, "snapshots_and_forks")
    with port.client() as client:
        client.images.remove("tools")


@pytest.mark.timeout(300)
@pytest.mark.release
def test_a_step_that_cannot_be_applied_is_refused(check, registry):
    check("newest", "refusals", f"{registry.tokens}/public/debian:13")


@pytest.mark.timeout(300)
@pytest.mark.release
def test_tags(check):
    check("newest", "tags")


def test_builds_and_uploads_are_limited_and_belong_to_their_key(port):
    key = port.key()
    created = [port.http.post("/v3/templates", headers=key, json={"name": "many"}) for _ in range(MAX_BUILDS + 1)]
    oldest, kept = (f"/templates/many/builds/{reply.json()['buildID']}/status" for reply in created[:2])
    assert [port.http.get(path, headers=key).status_code for path in (oldest, kept)] == [404, 200]
    assert port.http.get(kept, headers=port.key()).status_code == 404
    links = [port.http.get(f"/templates/many/files/{number}", headers=key) for number in range(MAX_COPIES + 1)]
    assert "at most 20 copy steps" in links[-1].text
    url = links[0].json()["url"]
    assert [port.http.put(each).status_code for each in (url, url, "/template-files/unknown")] == [200, 404, 404]


def test_a_file_operation_says_that_the_template_lacks_python(port):
    with port.client() as client:
        client.images.put("tiny", Image(base=busybox_base()))
    box = port.create(port.key(), templateID="tiny")
    assert "requires python3" in port.http.post("/filesystem.Filesystem/Stat", headers=box, json={"path": "/"}).text


def test_repeated_requests_for_an_upload_share_one_url(port):
    key = port.key()
    port.http.post("/v3/templates", headers=key, json={"name": "again"})
    assert len({port.http.get("/templates/again/files/hash", headers=key).json()["url"] for _ in range(3)}) == 1
