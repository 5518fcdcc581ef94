"""The suites of Django and both Celery workers, on the imitation of macOS. See tests/linux_only.py for exclusions."""

import pytest

from tests.support.macos.runner import run_tests


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("name", ["django", "celery_tasks", "celery_worker", "celery_native"])
def test_suite(name):
    run_tests(f"tests/counterparts/test_{name}.py", "--cases", "ci")
