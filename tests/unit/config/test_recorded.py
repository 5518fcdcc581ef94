"""What commands inherit from the server that last used their data directory."""

import pytest

from blixard.config.app_config import AppConfig
from blixard.config.recorded import RECORD_NAME, record_settings
from blixard.config.settings import Settings
from blixard.core.services.retention import PruningRecord, inherit_periods
from blixard.execution.worker.processes.program_config import build_program_config
from blixard.infrastructure import ProductionInfrastructureFactory
from tests.support.processes import ROOT

DAY = 86400


def make_settings(data_dir, **storage):
    return Settings.model_validate({"storage": {"data_dir": str(data_dir), **storage}})


@pytest.fixture(autouse=True)
def record(tmp_path):
    record_settings(make_settings(tmp_path, completed_retention="90d", failed_retention="1d"))


async def load_days(settings):
    plane = ProductionInfrastructureFactory(settings).create_control_plane()
    await plane.open()
    try:
        periods = await plane.retention.load()
    finally:
        await plane.close()
    return periods["completed_retention"] / DAY, periods["failed_retention"] / DAY


async def test_unset_periods_are_inherited(tmp_path):
    assert await load_days(make_settings(tmp_path)) == (90, 1)
    assert await load_days(make_settings(tmp_path, completed_retention="7d")) == (7, 1)


async def test_a_server_without_settings_keeps_the_record(tmp_path):
    record_settings(make_settings(tmp_path))
    assert await load_days(make_settings(tmp_path)) == (90, 1)


async def test_file_of_defaults_is_not_explicit(tmp_path):
    config = AppConfig.load_with_layers({"storage.data_dir": str(tmp_path)}, environment={}, directory=ROOT)
    assert await load_days(config.settings) == (90, 30)  # It shortens no period, but ends one that is shorter.


def test_embedded_worker_learns_what_is_unset(tmp_path):
    config = build_program_config(make_settings(tmp_path, completed_retention="1d", audit_retention="1d"))
    assert config.unset_retentions == {"failed_retention": 0, "events_retention": 0}


@pytest.mark.parametrize(("found", "recorded", "applied"), [(30, 365, 365), (365, 30, 365)])
def test_a_found_file_only_lengthens_a_period(found, recorded, applied):
    record = PruningRecord({"completed_retention": recorded * DAY})
    assert inherit_periods({"completed_retention": found * DAY}, record, None) == {"completed_retention": applied * DAY}


async def test_corrupt_record_is_replaced(tmp_path):
    (tmp_path / RECORD_NAME).write_text("{")
    record_settings(make_settings(tmp_path, completed_retention="60d"))
    assert await load_days(make_settings(tmp_path)) == (60, 30)
