from __future__ import annotations

import datetime as dt
import importlib.util
import io
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import ELSEWHERE
from blixard.domain.rules.limits import MAX_ERROR_BYTES, MAX_JSON_DEPTH, MAX_RESULT_BYTES
from blixard.domain.values.call_values import CallCodec
from blixard.errors import InvalidRequest
from blixard.execution.backends.executor.calls import (
    FunctionCaller,
    add_to_path,
    format_traceback,
    outcome_from_exception,
)
from blixard.execution.backends.executor.messages import CallResult, CallSpec
from blixard.execution.backends.executor.results import ResultEncodingError, write_result
from blixard.execution.backends.outcomes import outcome_from_exit, outcome_from_result
from blixard.execution.worker.outcomes import check_result_depth


def answer(**fields: object) -> CallResult:
    known: dict[str, object] = {
        "number": 1,
        "started_at": 5,
        "finished_at": 6,
        "duration": 0.0,
        "exit_code": 0,
        "result": b"null",
    }
    return msgspec.convert(list({**known, **fields}.values()), CallResult)


@pytest.mark.parametrize("result", [b"{", b"", b"nul", b"1 2", b'"\xff"', b'"' + b"x" * MAX_RESULT_BYTES + b'"'])
def test_a_result_that_is_no_json_is_a_failure(result: bytes) -> None:
    outcome = outcome_from_result(answer(result=result))
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.error is not None
    assert outcome.error.type == "ChannelMisused"


def hint_of(source: str) -> str | None:
    try:
        exec(source, {"__name__": "__main__", "__package__": ""})
    except Exception as error:
        ending = outcome_from_exception(error, None)
        assert ending.error is not None
        return ending.error.hint
    raise AssertionError(f"{source} raised nothing")


def test_what_only_a_job_lacks_is_told_with_what_helps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    assert "pipe the input into `blixard run`" in (hint_of("input()") or "")
    assert "python -m PACKAGE" in (hint_of("from .core import prices") or "")
    assert hint_of("raise EOFError('end of the archive')") is None


def take_year(day: dt.date, others: list[dt.date] | None = None) -> int:
    return day.year if others is None else others[0].year


def take_own(day: object) -> object:
    return {"day": day}.year  # type: ignore[attr-defined]  # the mistake that is tested


@pytest.mark.parametrize(
    ("function", "arguments", "is_told"),
    [
        (take_year, b'[["2026-01-01"],{}]', True),
        (take_year, b'[[{"year":1}],{}]', True),
        (take_year, b'[[1],{"others":["2026-01-01"]}]', True),
        (take_own, b'[["2026-01-01"],{}]', False),
    ],
)
def test_an_argument_that_has_lost_its_class_on_the_way_is_told(
    function: Callable[..., object], arguments: bytes, is_told: bool
) -> None:
    name = f"{__name__}:{function.__name__}"
    caller = FunctionCaller(CallSpec(None, name, "json", None, {}, None))
    assert caller.load() is None
    error = caller.call(arguments).error
    assert error is not None
    assert ("encoding='typed'" in (error.hint or "")) is is_told


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (range(3), "next time, use list(values), or choose encoding='pickle'"),
        ({"a": 1}.keys(), "use list(values)"),
        (ValueError(), "next time, use plain values"),
        ([lambda: 1], "use plain values (numbers, strings, lists, dictionaries)"),
    ],
)
def test_a_result_that_cannot_travel_is_told_with_a_form_that_can(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value: object, advice: str
) -> None:
    monkeypatch.setenv("BLIXARD_OUTPUT", str(tmp_path / "out"))
    with pytest.raises(ResultEncodingError) as caught:
        write_result(value, "json", lambda: CallCodec(None))
    hint = caught.value.error.hint or ""
    assert advice in hint
    assert ("pickle.load" in hint) is bool(list(tmp_path.glob("out/*")))


@pytest.mark.parametrize("depth", [MAX_JSON_DEPTH + 1, 20_000])
def test_a_result_that_is_nested_too_deeply_is_a_failure(depth: int) -> None:
    outcome = check_result_depth(outcome_from_result(answer(result=b"[" * depth + b"]" * depth)))
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.error is not None
    assert outcome.error.type == "ResultTooDeep"


def test_a_result_of_the_largest_size_is_kept() -> None:
    result = b'"' + b"x" * (MAX_RESULT_BYTES - 2) + b'"'
    assert bytes(outcome_from_result(answer(result=result)).result or b"") == result


@pytest.mark.parametrize(("started", "finished"), [(-1, 5), (6, 5), (5, 2**63)])
def test_impossible_times_are_replaced(started: int, finished: int) -> None:
    outcome = outcome_from_result(answer(started_at=started, finished_at=finished))
    assert outcome.started_at == outcome.finished_at
    assert 10**15 < (outcome.started_at or 0) < 2**62


@pytest.mark.parametrize(("code", "exit_code", "kind"), [(0, 0, None), (3, 3, "ExitCode"), (-9, 137, "KilledBySignal")])
def test_ends_of_processes_are_told(code: int, exit_code: int, kind: str | None) -> None:
    outcome = outcome_from_exit(code, 1)
    assert outcome.exit_code == exit_code
    assert (outcome.error.type if outcome.error else None) == kind


def test_a_function_owes_an_answer() -> None:
    outcome = outcome_from_exit(0, 1, is_function=True)
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.error is not None
    assert outcome.error.type == "ProcessExited"


def test_the_middle_of_a_long_error_is_left_out() -> None:
    ending = outcome_from_exception(ValueError("a" * 10**6 + "end"), None)
    assert ending.error is not None
    assert ending.error.message.endswith("end")
    assert "middle omitted" in ending.error.message
    total = len(ending.error.message.encode()) + len((ending.error.traceback or "").encode())
    assert total <= MAX_ERROR_BYTES


class Worse(Exception):
    def __str__(self) -> str:
        raise RuntimeError


def test_an_exception_that_cannot_be_printed_is_told_all_the_same() -> None:
    ending = outcome_from_exception(Worse(), None)
    assert ending.error is not None
    assert ending.error.type == "Worse"
    assert "RuntimeError" in ending.error.message
    assert "Worse" in format_traceback(Worse())


def test_a_limit_is_told_by_its_name() -> None:
    ending = outcome_from_exception(MemoryError(), 64)
    assert ending.error is not None
    assert (ending.error.type, "64 MiB" in ending.error.message) == ("MemoryLimit", True)


def test_what_to_do_about_one_of_our_errors_reaches_whoever_waits() -> None:
    error = outcome_from_exception(InvalidRequest("no place", hint="name a server"), None).error
    assert error is not None
    assert (error.type, error.message, error.hint) == ("InvalidRequest", "no place", "name a server")


def test_a_package_that_the_worker_has_wins_over_what_was_sent_of_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for place in ("worker", f"code/{ELSEWHERE}"):
        (tmp_path / place).mkdir(parents=True)
        (tmp_path / place / "whole_package.py").touch()
    monkeypatch.syspath_prepend(str(tmp_path / "worker"))
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    add_to_path(str(tmp_path / "code"))
    found = importlib.util.find_spec("whole_package")
    assert found is not None
    assert found.origin == str(tmp_path / "worker/whole_package.py")
    (tmp_path / "worker/whole_package.py").unlink()
    importlib.invalidate_caches()
    found = importlib.util.find_spec("whole_package")
    assert found is not None
    assert found.origin == str(tmp_path / "code" / ELSEWHERE / "whole_package.py")
    (tmp_path / "added").mkdir()
    (tmp_path / "added/whole_package.py").touch()
    sys.path.append(str(tmp_path / "added"))  # as the job's own code may do
    found = importlib.util.find_spec("whole_package")
    assert found is not None
    assert found.origin == str(tmp_path / "added/whole_package.py")


def test_data_of_a_module_from_elsewhere_is_not_asked_for_by_a_name_that_only_bundles_have(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError) as caught:
        (tmp_path / ELSEWHERE / "package/words.txt").read_text()
    error = outcome_from_exception(caught.value, None, str(tmp_path)).error
    assert error is not None
    assert error.hint is not None
    assert ELSEWHERE not in error.hint
    assert "without their data" in error.hint
    assert "git check-ignore" in error.hint


def test_hint_for_a_hidden_data_file(tmp_path):
    with pytest.raises(FileNotFoundError) as caught:
        (tmp_path / "package/.words").read_text()
    assert "include-hidden" in outcome_from_exception(caught.value, None, str(tmp_path)).error.hint
