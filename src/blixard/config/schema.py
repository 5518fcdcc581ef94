"""An index of all settings, derived from the sections in settings.py."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

import msgspec

from blixard.config.locations import PREFIX
from blixard.config.section import Section, SectionField
from blixard.config.settings import Settings, default_data_dir
from blixard.config.value_types import Text, ValueType

NON_SETTING_VARIABLES = frozenset(
    {
        "BLIXARD_JOB_ID",  # set for every job, which may run blixard itself
        "BLIXARD_ATTEMPT",
        "BLIXARD_SCHEDULED_FOR",
        "BLIXARD_CACHE",  # used by the Makefile
        "BLIXARD_DEBUG",  # used by the command line
    }
)
"""Blixard's environment variables that are not settings."""
MASK = "********"


class SettingKey(msgspec.Struct, frozen=True):
    """Describes one setting. ``default`` is None if it depends on the host (``has_host_default``)."""

    section: str
    name: str
    kind: ValueType[object]
    default: object
    description: str
    has_host_default: bool = False

    @property
    def key(self) -> str:
        return f"{self.section}.{self.name}"

    @property
    def variable(self) -> str:
        return f"{PREFIX}{self.section.upper()}__{self.name.upper()}"

    @property
    def secret(self) -> bool:
        return isinstance(self.kind, Text) and self.kind.secret

    def show(self, value: object) -> str:
        """Return ``value`` as a TOML literal, masked if the setting is secret."""
        return self.kind.show(MASK if self.secret and value else value)


@cache
def all_keys() -> Mapping[str, SettingKey]:
    """Return all settings, keyed by ``section.name``, in declaration order."""
    found = (
        _setting_key(section, name, field)
        for section, model in sections().items()
        for name, field in model.fields.items()
    )
    return {key.key: key for key in found}


@cache
def sections() -> Mapping[str, type[Section]]:
    """Return the section classes, keyed by name."""
    models = {name: field.make for name, field in Settings.fields.items()}
    return {name: model for name, model in models.items() if isinstance(model, type)}


def _setting_key(section: str, name: str, field: SectionField) -> SettingKey:
    assert field.kind is not None
    is_host_default = field.make is default_data_dir
    return SettingKey(
        section, name, field.kind, None if is_host_default else field.make(), field.description, is_host_default
    )
