"""Sandboxes in virtual machines on workers: whose memory they trust, and what they reserve."""

import pytest

from blixard import CommandPayload, JobSpec, Sandbox, errors
from blixard.domain.requirements import JobRequirements
from blixard.domain.rules.namespaces import ALL_NAMESPACES
from blixard.protocol.events import EventFilter
from tests.support.fleet import served_fleet
from tests.support.microvm import vm_variables
from tests.waiting import until

pytestmark = [pytest.mark.timeout(400), pytest.mark.release]
SHARED = {"BLIXARD_TOKEN": "", "BLIXARD_SERVER__NAMESPACE": ALL_NAMESPACES}


def describe(box):
    return box.run_code("print('x' in dir(), open('file').read())").stdout.strip(), box.info().worker


def test_a_shared_worker_never_loads_memory_from_a_namespaces_own(tmp_path):
    with served_fleet(tmp_path) as fleet:
        own = fleet.add_worker("own", env=vm_variables(tmp_path / "vm"))
        box = Sandbox.create(client=fleet.client, isolation="maximum", files={"file": "kept"})
        box.run_code("x = 1")
        box.snapshot("warm")
        box.pause()
        fleet.add_worker("shared", env=vm_variables(tmp_path / "other-vm") | SHARED)
        with fleet.cordoned(own):
            for create in (box.fork, lambda: Sandbox.create(client=fleet.client, isolation="maximum", image="warm")):
                with create() as copy:
                    assert describe(copy) == ("False kept", "shared")
            assert describe(box) == ("False kept", "shared")
        box.run_code("x = 1")
        fleet.move(box)
        assert describe(box) == ("True kept", "own")
        events = fleet.client.stream_events(after=0, follow=False, where=EventFilter(job=box.id))
        assert sum("trusts" in (event.reason or "") for event in events) == 1


def test_a_running_vm_withholds_its_memory_from_jobs(tmp_path):
    def submit(*argv):
        needs = JobRequirements(memory_mb=400)
        return fleet.client.submit(JobSpec(name="large", payload=CommandPayload(argv=argv), requirements=needs))

    with served_fleet(tmp_path) as fleet:
        env = vm_variables(tmp_path / "vm") | {"BLIXARD_WORKER__MEMORY": "600MiB"}
        fleet.add_worker("one", env=env)
        box = Sandbox.create(client=fleet.client, isolation="maximum")
        job = submit("sleep", "600")
        fleet.client.result(fleet.client.submit(JobSpec(name="later", payload=CommandPayload(argv=("true",)))))
        assert fleet.client.job(job).state == "pending"
        box.pause()
        until(lambda: fleet.client.job(job).state == "in_progress")
        with pytest.raises(errors.LimitExceeded, match=r"worker\.memory"):
            box.resume()
        fleet.add_worker("two", env=vm_variables(tmp_path / "other-vm"))
        assert box.resume().worker == "two"
        assert Sandbox.create(client=fleet.client, isolation="maximum").info().worker == "two"
