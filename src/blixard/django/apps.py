"""The entry for ``INSTALLED_APPS``."""

from django.apps import AppConfig
from django.core import checks
from django.db.backends.signals import connection_created

from blixard.django.checks import check_settings
from blixard.django.database import lock_sqlite_early
from blixard.django.step_writes import watch_connection
from blixard.django.testing import apply_setting


class BlixardConfig(AppConfig):
    name = "blixard.django"
    label = "blixard"

    def ready(self) -> None:
        checks.register(check_settings, "blixard")
        connection_created.connect(lock_sqlite_early)
        connection_created.connect(watch_connection)
        apply_setting()
