"""Which of the jobs' warnings a worker logs."""

import msgspec

from blixard.domain.lease import AttemptRef
from blixard.execution.worker.warning_log import MAX_REMEMBERED, WarningLog


def record(log, function, topic="threads", text="wrong"):
    log.record(AttemptRef("default", "a", 1), function, msgspec.json.encode({"topic": topic, "text": text}))


def test_once_per_function_and_topic(caplog):
    log = WarningLog(mask=str.upper)
    record(log, "f", text="")
    record(log, "f", "quota_wait")
    record(log, "f", "unknown")
    for function in "ffg":
        record(log, function)
    record(log, "f", "unused", "two\nlines")
    assert caplog.messages[:2] == ["job a (f): WRONG", "job a (g): WRONG"]
    assert len("\n".join(caplog.messages).splitlines()) == 3


def test_the_oldest_function_is_forgotten(caplog):
    log = WarningLog()
    for number in [*range(MAX_REMEMBERED + 1), 1, 0]:
        record(log, str(number))
    assert len(caplog.messages) == MAX_REMEMBERED + 2
