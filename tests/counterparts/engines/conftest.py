import pytest

from tests.counterparts.deploy.podman_rig import ROOT
from tests.counterparts.engines.guest import SCRIPT_TIMEOUT, Guest, boot
from tests.support.manual import Section

GUEST = pytest.StashKey[Guest]()


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.timeout(3 * SCRIPT_TIMEOUT))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed and GUEST in item.parent.stash:
        report.sections.append(("State of the guest", item.parent.stash[GUEST].diagnose()))
    return report


@pytest.fixture(scope="module")
def guest(request):
    with boot() as guest:
        request.node.stash[GUEST] = guest
        yield guest
        del request.node.stash[GUEST]


@pytest.fixture(scope="module")
def checkout(guest):
    """Copy the deployment files to the guest, and return the parent of ``deploy``."""
    for name in ("Dockerfile", "apparmor", "compose.yaml", "seccomp.json"):
        guest.write(f"/checkout/deploy/{name}", (ROOT / "deploy" / name).read_text())
    return "/checkout"


@pytest.fixture(scope="module")
def apparmor(guest, checkout):
    """Install the profile as documented. Then unload it, and run the service that loads profiles at boot."""
    commands = Section("containers.md", "Install the AppArmor profile").blocks[0]
    guest.run("\n".join([f"cd {checkout}", *commands]))
    guest.run(f"apparmor_parser --remove {checkout}/deploy/apparmor; systemctl restart apparmor")
    return "blixard-worker"
