"""Conversions between database rows and model objects."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar, cast

import msgspec

from blixard.core.storage.database import Row
from blixard.domain.dependency import ResultSource
from blixard.domain.grants import InputFile
from blixard.domain.image import BUILDING_IMAGE
from blixard.domain.job import EndedAttempt, Job, JobAssignment, JobMetadata, Progress
from blixard.domain.outcome import AttemptError, AttemptTimes, NotKept, Outcome, OutcomeKind
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState

T = TypeVar("T")
_encoder = msgspec.json.Encoder()
_error_decoder = msgspec.json.Decoder(AttemptError)
_NOT_KEPT, _TIMES = "not kept", "its times"
"""Pseudo error types for a completed job's notes: lost files, or else only timings and output size.

They cannot collide with the name of an exception class.
"""
_NOTES = tuple(f'{{"type":"{name}"' for name in (_NOT_KEPT, _TIMES))
"""JSON prefixes of such notes. Matching them is faster than decoding a long error."""
_sources_decoder = msgspec.json.Decoder(tuple[ResultSource, ...])
decode_headers = msgspec.json.Decoder(dict[str, str]).decode
_inputs_decoder = msgspec.json.Decoder(tuple[InputFile, ...])


def encode(value: object) -> str:
    """Return ``value`` as JSON text for a statement's parameter."""
    return _encoder.encode(value).decode()


def as_text(value: object) -> str:
    return cast("str", value)


def as_int(value: object) -> int:
    return cast("int", value)


def as_float(value: object) -> float:
    return cast("float", value)


def as_optional_text(value: object) -> str | None:
    return cast("str | None", value)


def as_optional_int(value: object) -> int | None:
    return cast("int | None", value)


def first_column(rows: Iterable[Row]) -> list[str]:
    """Return the first column of each row."""
    return [as_text(row[0]) for row in rows]


def as_raw_json(value: object) -> msgspec.Raw | None:
    return None if value is None else msgspec.Raw(as_text(value).encode())


class _StoredError(AttemptError, frozen=True, kw_only=True, omit_defaults=True):
    """An error with the attempt's output size in bytes, which shows whether its log is complete."""

    output: int = 0


class _StoredNotes(_StoredError, frozen=True, kw_only=True, omit_defaults=True):
    """A completed job's output size, lost files and timings, shaped like the errors that share its column."""

    not_kept: NotKept | None = None
    times: AttemptTimes | None = None


_notes_decoder = msgspec.json.Decoder(_StoredNotes)


def encode_error_column(outcome: Outcome) -> AttemptError | None:
    """Return the value for the error column: the attempt's error, or the notes of a completed attempt."""
    lost, times, output = outcome.not_kept, outcome.times, outcome.output_bytes
    if outcome.error is not None:
        return _StoredError(**msgspec.structs.asdict(outcome.error), output=output) if output else outcome.error
    if (lost is None and times is None and not output) or outcome.kind is not OutcomeKind.COMPLETED:
        return None
    files = () if lost is None else lost.files
    return _StoredNotes(
        type=_TIMES if lost is None else _NOT_KEPT, message=", ".join(files), not_kept=lost, times=times, output=output
    )


def parse_error(value: object) -> AttemptError | None:
    return None if value is None or _has_notes(value) else _error_decoder.decode(as_text(value))


def parse_lost_files(value: object) -> NotKept | None:
    """Return the lost files recorded in an error column, or None if it holds a real error."""
    return _notes_decoder.decode(as_text(value)).not_kept if value is not None and _has_notes(value) else None


def parse_times(value: object) -> AttemptTimes | None:
    """Return the timings recorded in an error column, or None if it holds a real error."""
    return _notes_decoder.decode(as_text(value)).times if value is not None and _has_notes(value) else None


def _has_notes(value: object) -> bool:
    return as_text(value).startswith(_NOTES)


def parse_inputs(value: object) -> tuple[InputFile, ...]:
    return () if value is None else _inputs_decoder.decode(as_text(value))


def parse_outcome(value: object) -> OutcomeKind | None:
    return None if value is None else OutcomeKind(as_text(value))


class SpecDecoder:
    """A spec decoder with a small cache, since adjacent jobs usually share a spec."""

    MAX_CACHED = 256

    def __init__(self) -> None:
        self._decoder = msgspec.json.Decoder(JobSpec)
        self._cache: dict[str, JobSpec] = {}

    def decode(self, body: str) -> JobSpec:
        spec = self._cache.get(body)
        if spec is None:
            spec = self._decoder.decode(body)
            if len(self._cache) >= self.MAX_CACHED:
                self._cache.clear()
            self._cache[body] = spec
        return spec


def job_from_row(row: Row, specs: SpecDecoder) -> Job:
    """Convert a row of ``find_job`` to a job."""
    state, session, attempt = JobState(as_text(row[3])), as_optional_text(row[19]), as_int(row[10])
    return Job(
        id=as_text(row[0]),
        namespace=as_text(row[1]),
        spec=specs.decode(as_text(row[2])),
        state=state,
        priority=as_int(row[4]),
        metadata=JobMetadata(
            created_at=as_int(row[5]),
            updated_at=as_int(row[6]),
            run_at=as_int(row[7]),
            started_at=as_optional_int(row[8]),
            finished_at=as_optional_int(row[9]),
            attempt=attempt,
            failures=as_int(row[11]),
            lost=as_int(row[12]),
            cancel_requested_at=as_optional_int(row[13]),
        ),
        arguments=as_raw_json(row[14]) or msgspec.Raw(b"[]"),
        arguments_blob=as_optional_text(row[15]),
        inputs=parse_inputs(row[16]),
        batch=as_optional_text(row[17]),
        batch_index=as_optional_int(row[18]),
        assignment=None
        if session is None
        else JobAssignment(session=session, worker=as_text(row[20]), attempt=attempt, claimed_at=as_int(row[21])),
        result=as_raw_json(row[22]),
        result_blob=as_optional_text(row[23]),
        exit_code=as_optional_int(row[24]),
        error=parse_error(row[25]),
        not_kept=parse_lost_files(row[25]),
        outcome=parse_outcome(row[26]),
        progress=progress_from_row(row[27:31], state),
        actor=as_optional_text(row[31]),
        parent=as_optional_text(row[32]),
        result_sources=() if row[33] is None else _sources_decoder.decode(as_text(row[33])),
        headers={} if row[34] is None else decode_headers(as_text(row[34])),
        sequence=as_optional_text(row[35]),
    )


def progress_from_row(row: Row, state: JobState) -> Progress | None:
    done, total, note, at = row
    # Image build progress is obsolete once the job has started.
    if done is None or (state is not JobState.CLAIMED and as_text(note).startswith(BUILDING_IMAGE)):
        return None
    return Progress(done=cast("float", done), total=cast("float | None", total), note=as_text(note), at=as_int(at))


def attempt_from_row(job_id: str, row: Row) -> EndedAttempt:
    """Convert a row of ``list_attempts`` to an attempt."""
    return EndedAttempt(
        job_id=job_id,
        attempt=as_int(row[0]),
        session=as_text(row[1]),
        worker=as_text(row[2]),
        claimed_at=as_int(row[3]),
        started_at=as_optional_int(row[4]),
        finished_at=as_int(row[5]),
        outcome=OutcomeKind(as_text(row[6])),
        exit_code=as_optional_int(row[7]),
        error=parse_error(row[8]),
    )
