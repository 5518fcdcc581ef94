import pytest

from tests.counterparts.deploy.compose_rig import ComposeStack
from tests.counterparts.deploy.image import build_image
from tests.counterparts.deploy.podman_rig import podman_host

TIMEOUT = 900


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.timeout(TIMEOUT))


@pytest.fixture(scope="session")
def image():
    return build_image()


@pytest.fixture
def host(image):
    with podman_host() as host:
        yield host
        host.print_logs()


@pytest.fixture
def stack(host, image):
    return ComposeStack(host, image)
