"""No build code runs on the host for a job that asks for a virtual machine."""

from unittest.mock import Mock

import pytest

from blixard.domain.image import Image
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import JobRequirements, VmMode
from blixard.domain.spec import JobSpec
from blixard.execution.images.pack import relink_environment
from blixard.execution.worker.job_images import JobImages


@pytest.mark.parametrize("mode", [None, VmMode.SERVICE])
def test_a_service_vm_gets_a_build_for_vms(mode):
    needs, image = JobRequirements(vm_mode=mode), Image(packages=["alpha"])
    spec = JobSpec(name="job", payload=CommandPayload(argv=("true",)), requirements=needs, image=image)
    held, provider = Mock(), Mock()
    held.resolved.spec, provider.pin_ready.return_value = spec, (False, None)
    JobImages(provider, Mock()).pin_ready(held)
    assert provider.pin_ready.call_args.args[0].in_vm == (mode is not None)


def test_an_environment_moves_to_the_guests_version(tmp_path):
    for name in ("bin/python3.14", "lib/python3.14/site-packages/alpha.py", "lib/python3.11/site-packages/data.pth"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).touch()
    relink_environment(str(tmp_path), "/usr/bin/python3.11")
    assert {path.name for path in tmp_path.glob("lib/python3.11/site-packages/*")} == {"alpha.py", "data.pth"}
    assert not list(tmp_path.rglob("python3.14"))
