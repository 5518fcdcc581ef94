"""The entry for ``INSTALLED_APPS``."""

from django.apps import AppConfig
from django.core import checks

from blixard.django.checks import check_settings


class BlixardConfig(AppConfig):
    name = "blixard.django"
    label = "blixard"

    def ready(self) -> None:
        checks.register(check_settings, "blixard")
