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
    """Raise ``InvalidRequest`` in a Django test, unless its settings select the real queue for the job ``name``."""
    if not is_testing():
        return
    is_inline = getattr(sys.modules["django.conf"].settings, INLINE_SETTING, None)
    if is_inline is None:
        hint = f"set {INLINE_SETTING} = True in the settings of your tests, or False to use the real queue"
    elif is_inline:
        hint = (
            f'{INLINE_SETTING} = True needs "blixard.django" in INSTALLED_APPS, and covers neither your own clients '
            "nor Celery, which has task_always_eager; set it to False to use the real queue"
        )
    else:
        return
    message = f"a test submits {name} to a real queue, whose workers do not use the test database"
    raise InvalidRequest(message, field=INLINE_SETTING, hint=hint)
