"""Builds and jobs in virtual machines, with Debian's apt and a real package index, as an ordinary user."""

import shutil
import tempfile
from pathlib import Path

import pytest

from blixard.domain.image import Image
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation, JobRequirements
from tests.counterparts.base_rig import add_msgspec_wheel, apt_repository, debian_base, write_base_packages
from tests.counterparts.image_rig import UID, start_site
from tests.counterparts.index_rig import PASSWORD, USER, make_sdist, make_wheel, pypiserver

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
IN_GUEST = "import os; assert os.path.exists('/dev/vda') and os.getuid() == 0\n"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    packages = tmp_path_factory.mktemp("index")
    make_wheel(packages, "greeting", "1.0")
    make_sdist(packages, "source", IN_GUEST)
    add_msgspec_wheel(packages)
    with pypiserver(packages) as index:
        yield from start_site(index, UID, has_vms=True)


def evaluate(site, image, expression):
    job = site.call(image, "evaluate", expression, requirements=JobRequirements(isolation=Isolation.MAXIMUM))
    site.client.result(job, timeout=800)
    return site.result(job)


def test_a_source_package_is_built_in_the_guest(site):
    expression = (
        "[load('source').VERSION, os.access(sysconfig.get_path('purelib'), os.W_OK), os.listdir(sys.prefix + '/..')]"
    )
    assert evaluate(site, Image(packages=["source"]), expression) == ["1.0", False, ["venv"]]


@pytest.fixture(scope="module")
def base():
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        copy = shutil.copytree(debian_base(), Path(name, "base"))
        for path in (Path(name), *Path(name).rglob("*")):
            path.chmod(0o755)
        yield copy


def test_packages_from_a_private_index_are_copied_into_the_guest(site, base, tmp_path):
    commands = [write_base_packages(tmp_path)]
    site.client.secrets.set("INDEX_PASSWORD", PASSWORD)
    with pypiserver(tmp_path, is_private=True) as url:
        index = url.replace("://", f"://{USER}@")
        image = Image(base=base, commands=commands, packages=["tool"], index=index, secrets=["INDEX_PASSWORD"])
        payload = CommandPayload(argv=("sh", "-c", "tool && python3 -c 'import kept, replaced; replaced.main()'"))
        job = site.submit(image, payload, [], requirements=JobRequirements(isolation=Isolation.MAXIMUM))
        site.client.result(job, timeout=800)
    site.result(job)
    assert site.output(job).endswith("1.0\n2.0\n")


def test_a_function_runs_in_a_debian_base(site, base):
    with apt_repository() as apt:
        install = f"{apt.setup} && apt-get update && apt-get install -y greeter"
        image = Image(base=base, commands=[install], hosts=[apt.host], packages=["greeting", "source"])
        expression = """[
            sys.version_info[1], version(), subprocess.getoutput("greet"),
            load("pathlib").Path("/var/lib/greeter").owner(), os.getuid(), open(blixard.__cached__, "rb").read(8)[4],
        ]"""
        assert evaluate(site, image, expression) == [13, "1.0", "hello from greeter", "greeter", 1000, 1]
