"""What commands inherit from the server that last used their data directory."""

import json

import pytest

from blixard.config.app_config import AppConfig
from blixard.config.recorded import RECORD_NAME, inherit_retention, record_settings
from blixard.config.settings import Settings
from blixard.execution.worker.processes.program_config import build_program_config
from blixard.infrastructure import ProductionInfrastructureFactory
from tests.support.processes import ROOT

DAY = 86400


def make_settings(data_dir, **storage):
    return Settings.model_validate({"storage": {"data_dir": str(data_dir), **storage}})


@pytest.fixture(autouse=True)
def record(tmp_path):
    record_settings(make_settings(tmp_path, completed_retention="90d", failed_retention="1d"))


def test_only_a_longer_period_is_inherited(tmp_path):
    storage = inherit_retention(make_settings(tmp_path)).storage
    assert (storage.completed_retention, storage.failed_retention) == (90 * DAY, 30 * DAY)


def test_explicit_default_applies(tmp_path):
    assert inherit_retention(make_settings(tmp_path, completed_retention="7d")).storage.completed_retention == 7 * DAY


def test_file_of_defaults_is_not_explicit(tmp_path):
    config = AppConfig.load_with_layers({"storage.data_dir": str(tmp_path)}, environment={}, directory=ROOT)
    assert inherit_retention(config.settings).storage.completed_retention == 90 * DAY


def test_embedded_worker_inherits(tmp_path):
    sent = json.loads(bytes(build_program_config(make_settings(tmp_path)).settings))
    assert sent["storage"]["completed_retention"] == 90 * DAY


@pytest.mark.parametrize(("serves", "days"), [(True, 7), (False, 90)])
def test_server_inherits_nothing(tmp_path, serves, days):
    plane = ProductionInfrastructureFactory(make_settings(tmp_path), serves=serves).create_control_plane()
    assert plane._core.config.pruner.completed_retention == days * DAY


def test_corrupt_record_is_replaced(tmp_path):
    (tmp_path / RECORD_NAME).write_text("{")
    record_settings(make_settings(tmp_path, completed_retention="60d"))
    assert inherit_retention(make_settings(tmp_path)).storage.completed_retention == 60 * DAY
