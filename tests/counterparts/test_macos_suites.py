"""The suites of Django and Celery, on the imitation of macOS. See tests/linux_only.py for exclusions."""

import pytest

from tests.support.macos.runner import run_tests

CASES = {"django": "ci", "celery_tasks": "ci", "celery_worker": "all", "celery_native": "ci"}


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("name", CASES)
def test_suite(name):
    run_tests(f"tests/counterparts/test_{name}.py", "--cases", CASES[name])
