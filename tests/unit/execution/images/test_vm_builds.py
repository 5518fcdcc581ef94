"""No build code runs on the host for a job that asks for a virtual machine."""

from unittest.mock import Mock

import pytest

from blixard.domain.image import Image
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import JobRequirements, VmMode
from blixard.domain.rules.placement import class_key
from blixard.domain.spec import JobSpec
from blixard.execution.worker.job_images import JobImages


@pytest.mark.parametrize("mode", [None, VmMode.SERVICE])
def test_a_service_vm_gets_a_build_for_vms(mode):
    needs, image = JobRequirements(vm_mode=mode), Image(packages=["alpha"])
    spec = JobSpec(name="job", payload=CommandPayload(argv=("true",)), requirements=needs, image=image)
    held, provider = Mock(), Mock()
    held.resolved.spec, provider.pin_ready.return_value = spec, (False, None)
    JobImages(provider, Mock()).pin_ready(held)
    assert provider.pin_ready.call_args.args[0].in_vm == (mode is not None)
    assert ("vm-builds" in class_key("default", spec, "")["labels"]) == (mode is not None)
