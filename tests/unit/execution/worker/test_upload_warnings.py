"""What a worker logs while it repeats an upload."""

from unittest import mock

from blixard.core.services.clock import SystemClock
from blixard.errors import StoreFull, StoreUnavailable
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.gateways.uploads import AttemptUploads


async def test_each_cause_is_logged_once(monkeypatch, caplog):
    monkeypatch.setattr(Backoff, "pause", mock.AsyncMock())
    upload = mock.AsyncMock(side_effect=[StoreUnavailable("no leader")] * 5 + [StoreFull("no space")] * 5 + ["digest"])
    uploads = AttemptUploads(mock.Mock(), "session", mock.Mock(), SystemClock(), mock.Mock())
    assert await uploads.retry(upload) == "digest"
    assert [caplog.text.count(cause) for cause in ("no leader", "no space")] == [1, 1]
