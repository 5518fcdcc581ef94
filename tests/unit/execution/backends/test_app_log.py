"""Lines, limits and masks in the log of an app's worker."""

import asyncio
import json
import logging
import random

import pytest

from blixard.execution.backends.installed import app_log
from blixard.execution.backends.installed.app_log import MAX_HELD_BYTES, MAX_LINE_BYTES, AppLog, LineBuffer
from blixard.telemetry import _EventFormatter


def write(log, data):
    log.open_process_stream().write(data)
    log.flush()


def render(records, *, as_json):
    formatter = _EventFormatter(as_json=as_json, has_colors=False)
    return [line for record in records for line in formatter.format(record).split("\n")]


def test_lines_do_not_depend_on_the_writes():
    chance = random.Random(1)
    for _ in range(200):
        writes = [bytes(chance.choices(b"ab\n", k=chance.randrange(6))) for _ in range(10)]
        chunks = []
        buffer = LineBuffer(chunks.append)
        for data in writes:
            buffer.write(data)
        buffer.flush()
        assert b"\n".join(chunks).split() == b"".join(writes).split()


def test_an_endless_line_is_bounded():
    chunks = []
    buffer = LineBuffer(chunks.append)
    for _ in range(5):
        buffer.write(bytes(MAX_LINE_BYTES))
    buffer.flush()
    assert chunks == [bytes(MAX_HELD_BYTES)]


async def test_a_line_is_masked_before_it_is_cut(caplog):
    start = "x" * (MAX_LINE_BYTES - 5)
    write(AppLog({"API_TOKEN": "made-up-token\udcff"}), f"{start}made-up-token and more\n".encode())
    assert caplog.messages == [f"{start}*** a"]


async def test_replaced_tokens_are_masked(caplog, tmp_path):
    old = "blx_" + "a" * 43
    new = "blx_" + "b" * 43
    (tmp_path / "token").write_text(old)
    log = AppLog({"CACHE": "redis://:made%2Fup-word@cache"}, token_file=tmp_path / "token")
    (tmp_path / "token").write_text(new)
    write(log, f"{old} {new} made/up-word\n".encode())
    assert caplog.messages == ["*** *** ***"]


async def test_a_flood_is_bounded_and_shares_the_loop(caplog, monkeypatch):
    monkeypatch.setattr(app_log, "MAX_BACKLOG_BYTES", 1)
    monkeypatch.setattr(app_log, "SLICE_SECONDS", -1)
    monkeypatch.setattr(app_log, "LINES_PER_RECORD", 1)
    log = AppLog({})
    stream = log.open_process_stream()
    stream.write(b"a\nb\n")
    stream.write(b"dropped\n")
    await asyncio.sleep(0)
    assert caplog.messages == ["a", "the app writes faster than the worker can log dropped_bytes=7"]
    log.flush()
    assert caplog.messages[2:] == ["b"]


async def test_the_level_hides_only_output_of_jobs(caplog):
    caplog.set_level(logging.WARNING)
    caplog.handler.setLevel(logging.INFO)
    log = AppLog({})
    log.open_job_stream("job_1").write(b"job\n")
    write(log, b"lifespan\n")
    assert caplog.messages == ["lifespan"]


@pytest.mark.parametrize(
    "line",
    [b"\xff\x1b[2J\rx", b'{"a": NaN}', b'{"a":' * 5000, b'{"event": 1, "level": 2, "timestamp": 3, "\\u001b": 4}'],
    ids=["controls", "nan", "deep", "key"],
)
async def test_odd_lines_stay_one_printable_line(caplog, line):
    write(AppLog({}), line + b"\n")
    (record,) = caplog.records
    assert _EventFormatter(as_json=False, has_colors=False).format(record).isprintable()
    assert "event" in json.loads(_EventFormatter(as_json=True, has_colors=False).format(record))


@pytest.mark.parametrize("name", ["DB_PASS", "MYSQL_PWD", "STRIPE_APIKEY", "API_TOKEN_PROD", "PGPASSWORD", "SSH_KEY"])
async def test_secret_names(caplog, name):
    others = dict.fromkeys(["PWD", "OLDPWD", "API_TOKEN_FILE", "PROXY_BYPASS", "MAX_TOKENS"], "/srv/shop")
    write(AppLog({name: "made-up", **others}), b"made-up /srv/shop\n")
    assert caplog.messages == ["*** /srv/shop"]


@pytest.mark.parametrize("password", ["made-up-word", "made/up/word", "12/made@up/word", "made;up#word"])
@pytest.mark.parametrize(
    "url",
    [
        "postgresql://db/x?password={}",
        "postgresql://db/x?user=me&sslPassword={}&sslmode=require",
        "postgresql://me:{}@db:5432/x",
        "amqp://me:{0}@one/x;amqp://me:{0}@two/x",
    ],
)
async def test_url_passwords_are_masked(caplog, url, password):
    write(AppLog({"DATABASE": url.format(password)}), f"{url.format(password)} {password}\n".encode())
    assert caplog.messages == [f"{url.format('***')} ***"]


async def test_both_job_ids_are_kept(caplog):
    caplog.set_level(logging.INFO)
    log = AppLog({})
    log.open_job_stream("job_1").write(b'{"job_id": 7}\n{"job_id": "job_1"}\n')
    log.flush()
    events = list(map(json.loads, render(caplog.records, as_json=True)))
    assert events == [{"job_id": 7, "blixard_job_id": "job_1"}, {"job_id": "job_1"}]


@pytest.mark.parametrize("as_json", [True, False])
async def test_lines_share_records_and_stay_separate_events(caplog, as_json):
    caplog.set_level(logging.INFO)
    log = AppLog({})
    log.open_job_stream("job_1").write(b"".join(b"line %d.\n" % number for number in range(320)))
    log.flush()
    assert len(caplog.records) <= 10
    events = render(caplog.records, as_json=as_json)
    for number, event in zip(range(320), events, strict=True):
        assert all(part in event for part in (f"line {number}.", "job_1", "info"))
