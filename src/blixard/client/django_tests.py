"""Keep the jobs of a Django test out of real queues, whose workers would run them against another database."""

from __future__ import annotations

import sys

from blixard.errors import InvalidRequest

INLINE_SETTING = "BLIXARD_INLINE"


def is_testing() -> bool:
    """Return whether a runner has set up Django's test environment. ``mail.outbox`` can also exist without one."""
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data")


def check_real_queue_allowed(name: str) -> None:
    """Raise ``InvalidRequest`` in a Django test whose settings have not chosen where jobs such as ``name`` run."""
    if is_testing() and getattr(sys.modules["django.conf"].settings, INLINE_SETTING, None) is None:
        raise InvalidRequest(
            f"a test submits {name} to a real queue, whose workers do not use the test database",
            field=INLINE_SETTING,
            hint=f"set {INLINE_SETTING} = True in the settings of your tests, or False to use the real queue",
        )
