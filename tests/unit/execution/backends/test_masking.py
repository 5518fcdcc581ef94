"""Secrets do not show in what an attempt writes or is said of it, however they are cut into pieces."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from urllib.parse import quote

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from blixard.domain.outcome import AttemptError, NotKept, Outcome, OutcomeKind
from blixard.execution.backends.contract import Execution, ExecutionObserver, OutputStream
from blixard.execution.backends.masking import Masker, mask_outcome
from blixard.testing.fake_backend import FakeBackend
from tests.unit.execution.worker.fakes import BulkFakeBackend, FakeGateway, command_spec, running

SECRET = 'pa55"wörd\\/+x'
WAYS = {
    "as it is": SECRET,
    "JSON": json.dumps(SECRET),
    "JSON in UTF-8": json.dumps(SECRET, ensure_ascii=False),
    "repr": repr(SECRET),
    "URL": quote(SECRET, safe=""),
    "base64": base64.b64encode(SECRET.encode()).decode(),
}


def shown(masker: Masker, *pieces: bytes) -> bytes:
    parts = [masker.feed(OutputStream.STDOUT, piece) for piece in pieces]
    return b"".join([*parts, masker.finish().get(OutputStream.STDOUT, b"")])


@pytest.mark.parametrize("way", WAYS)
def test_it_is_hidden_however_it_is_written(way: str) -> None:
    text = f"before {WAYS[way]} after"
    masked = shown(Masker([SECRET]), text.encode()).decode()
    assert masked.replace('"', "").replace("'", "") == "before *** after"


@given(st.lists(st.integers(min_value=1, max_value=20), max_size=40))
def test_it_is_hidden_however_it_is_cut(sizes: list[int]) -> None:
    text = b"abab abababc " * 5 + b"abababc" * 3 + b"tail aba"
    pieces, start = [], 0
    for size in sizes:
        pieces.append(text[start : start + size])
        start += size
    pieces.append(text[start:])
    assert shown(Masker(["abababc"]), *pieces) == text.replace(b"abababc", b"***")


def test_what_cannot_be_its_beginning_is_shown_at_once() -> None:
    masker = Masker(["secret-value"])
    assert masker.feed(OutputStream.STDOUT, b"ready\nsec") == b"ready\n"
    assert masker.feed(OutputStream.STDERR, b"other stream") == b"other stream"
    assert masker.feed(OutputStream.STDOUT, b"ond") == b"second"
    assert masker.feed(OutputStream.STDOUT, b" secret-") == b" "
    assert masker.finish() == {OutputStream.STDOUT: b"secret-"}


def test_lines_of_a_long_secret_are_hidden_each_by_itself() -> None:
    masker = Masker(["-----BEGIN KEY-----\nMIIEvQIBADANBg\nkqhkiG9w0BAQEF\n"])
    assert masker.mask("it says kqhkiG9w0BAQEF here") == "it says *** here"


def test_of_two_secrets_the_longer_one_counts() -> None:
    assert Masker(["password", "password-of-prod"]).mask("password-of-prod password") == "*** ***"


def test_errors_are_masked_and_a_result_with_a_secret_fails() -> None:
    masker = Masker(["hunter2"])
    error = AttemptError(type="ValueError", message="not hunter2", traceback="File x\n  key='hunter2'", hint="hunter2?")
    masked = mask_outcome(masker, Outcome(kind=OutcomeKind.FAILED, error=error)).error
    assert masked == AttemptError(type="ValueError", message="not ***", traceback="File x\n  key='***'", hint="***?")
    told = mask_outcome(masker, Outcome(kind=OutcomeKind.COMPLETED, result=msgspec.Raw(b'{"key": "hunter2"}')))
    assert (told.kind, told.result) == (OutcomeKind.FAILED, None)
    assert told.error is not None
    assert told.error.type == "SecretInResult"
    fine = Outcome(kind=OutcomeKind.COMPLETED, result=msgspec.Raw(b'"hunter"'))
    assert mask_outcome(masker, fine) is fine
    lost = mask_outcome(masker, Outcome(kind=OutcomeKind.COMPLETED, not_kept=NotKept("job", ("hunter2.csv",))))
    assert lost.not_kept == NotKept("job", ("***.csv",))


def talking(execution: Execution, observer: ExecutionObserver) -> Outcome:
    value = execution.spec.environment["API_KEY"]
    assert execution.single_use
    for piece in (value[:3], value[3:], "\n", "done ", value[:4]):
        observer.output(1, OutputStream.STDOUT, piece.encode())
    error = AttemptError(type="RuntimeError", message=f"bad key {value}")
    return Outcome(kind=OutcomeKind.FAILED, exit_code=1, error=error)


@pytest.mark.parametrize("backend", [FakeBackend, BulkFakeBackend])
async def test_a_worker_gives_secrets_to_their_job_alone_and_hides_them(
    tmp_path: Path, backend: type[FakeBackend]
) -> None:
    gateway = FakeGateway()
    gateway.secrets = {"API_KEY": "hunter2hunter2", "OTHER": "unused"}
    spec = msgspec.structs.replace(command_spec(), secrets=("API_KEY",))
    async with running(tmp_path, gateway, backend(script=talking)) as rig:
        gateway.submit("a", spec=spec)
        await gateway.until_ended("a")
        (execution,) = rig.backend.executed
        assert execution.spec.environment == {"API_KEY": "hunter2hunter2"}
    written = b"".join(r.data for batches in gateway.logs.values() for batch in batches for r in batch.records)
    assert written == b"***\ndone hunt"
    ended = gateway.jobs["a"].ended
    assert ended is not None
    assert ended.outcome.error is not None
    assert ended.outcome.error.message == "bad key ***"


async def test_a_job_whose_secret_is_gone_fails_and_says_so(tmp_path: Path) -> None:
    gateway = FakeGateway()
    spec = msgspec.structs.replace(command_spec(), secrets=("API_KEY",))
    async with running(tmp_path, gateway, FakeBackend()) as rig:
        gateway.submit("a", spec=spec)
        await gateway.until_ended("a")
        assert rig.backend.executed == []
    ended = gateway.jobs["a"].ended
    assert ended is not None
    assert ended.outcome.error is not None
    assert (ended.outcome.error.type, ended.outcome.error.retryable) == ("SecretUnavailable", False)
    assert "'API_KEY' was removed" in ended.outcome.error.message


@pytest.mark.parametrize("value", [" made-up", "made-up\t", "made-up \n"])
def test_a_stripped_secret_is_masked(value):
    assert Masker([value]).mask("key=made-up") == "key=***"
