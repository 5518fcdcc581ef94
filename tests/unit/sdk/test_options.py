from __future__ import annotations

import datetime as dt
import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any, get_type_hints

import pytest

from blixard import App, RetryPolicy
from blixard.client.blocking import Client
from blixard.domain.dependency import Dependency, On
from blixard.domain.grants import Grants
from blixard.domain.image import Image
from blixard.domain.job_limits import Limit, Share
from blixard.domain.payload import Encoding, FunctionPayload, required_blobs
from blixard.domain.requirements import Isolation, JobRequirements, VmMode
from blixard.domain.rules.limits import MAX_AFTER, MAX_PRIORITY, MAX_START_DELAY_SECONDS
from blixard.domain.spec import JobSpec
from blixard.domain.unique import Unique, UniquePolicy, UniqueScope
from blixard.errors import BlobNotFound, InvalidRequest
from blixard.protocol.jobs import SubmitReply, SubmitRequest
from blixard.sdk.options import ACCEPTED_VALUES, JobOptions, OptionArguments
from blixard.sdk.submitting.arguments import check_signature
from blixard.sdk.submitting.option_errors import translate_error_fields
from tests.unit.cli.fake_client import FakeClient
from tests.unit.sdk import jobs
from tests.unit.sdk.conftest import Store

# Any: what a program without a type checker may pass.
Options = Mapping[str, Any]


def spec_of(options: Options) -> JobSpec:
    return JobOptions().changed(options).spec("shop.f", FunctionPayload(function="m:f"))  # type: ignore[arg-type]  # see Options


class Busy(Exception):
    pass


EVERY_OPTION: list[tuple[Options, Options]] = [
    ({"name": "nightly"}, {"name": "nightly"}),
    ({"queue": "slow"}, {"queue": "slow"}),
    ({"isolation": "minimal"}, {"requirements": JobRequirements(isolation=Isolation.MINIMAL)}),
    ({"retries": 3}, {"retry": RetryPolicy(retries=3)}),
    ({"retry": RetryPolicy(retries=2, delay=5)}, {"retry": RetryPolicy(retries=2, delay=5)}),
    ({"timeout": 1.5}, {"timeout": 1.5}),
    ({"timeout": 30}, {"timeout": 30.0}),
    ({"timeout": None}, {"timeout": None}),
    (
        {"retry_on": (ConnectionError, Busy, "TimedOut"), "retries": 2},
        {"retry": RetryPolicy(retries=2, retry_on=("ConnectionError", f"{__name__}.Busy", "TimedOut"))},
    ),
    (
        {"no_retry_on": ValueError, "retries": 2},
        {"retry": RetryPolicy(retries=2, no_retry_on=("ValueError",))},
    ),
    ({"heartbeat_timeout": 30}, {"heartbeat_timeout": 30.0}),
    ({"grace": 0}, {"grace": 0.0}),
    ({"expires": 60}, {"expires": 60.0}),
    ({"total_timeout": 60}, {"total_timeout": 60.0}),
    ({"env": {"A": "1"}}, {"environment": {"A": "1"}}),
    ({"allow_read": ["/data"]}, {"grants": Grants(read=("/data",))}),
    ({"allow_read": ["/srv/data:/data"]}, {"grants": Grants(read=("/srv/data",), places={"/srv/data": "/data"})}),
    ({"allow_read": ["data"]}, {"grants": Grants(read=(str(Path.cwd() / "data"),), here=str(Path.cwd()))}),
    ({"allow_write": [Path("/out")]}, {"grants": Grants(write=("/out",))}),
    ({"allow_net": True}, {"grants": Grants(network=True)}),
    ({"allow_net": ["a.org:443"]}, {"grants": Grants(hosts=("a.org:443",))}),
    ({"secrets": ["API_KEY"]}, {"secrets": ("API_KEY",)}),
    ({"labels": {"zone": "a"}}, {"requirements": JobRequirements(labels={"zone": "a"})}),
    ({"prefers": {"gpu": "*"}}, {"requirements": JobRequirements(prefers={"gpu": "*"})}),
    ({"resources": {"gpu": 1}}, {"requirements": JobRequirements(resources={"gpu": 1})}),
    ({"sticky": "customer-7"}, {"requirements": JobRequirements(sticky="customer-7")}),
    ({"limits": ["api", Limit("smtp", key="a")]}, {"limits": (Limit("api"), Limit("smtp", "a"))}),
    ({"share": "tenant-7"}, {"share": Share("tenant-7")}),
    ({"share": Share("tenant-7", weight=2)}, {"share": Share("tenant-7", 2.0)}),
    ({"cpus": 2}, {"requirements": JobRequirements(cpus=2.0)}),
    ({"nice": 19}, {"nice": 19}),
    ({"warm": True}, {"warm": True}),
    ({"workflow": True}, {"workflow": True}),
    ({"cleanup": True}, {"cleanup": True}),
    ({"at_most_once": True}, {"at_most_once": True}),
    ({"workflow": True, "wait_for_quota": True}, {"workflow": True, "wait_for_quota": True}),
    ({"warm": "fork"}, {"warm": "fork"}),
    ({"warm": "keep"}, {"warm": "keep"}),
    ({"memory_mb": 512}, {"requirements": JobRequirements(memory_mb=512)}),
    (
        {"image": "data-science", "isolation": "maximum"},
        {"requirements": JobRequirements(image="data-science", isolation=Isolation.MAXIMUM)},
    ),
    ({"vm_mode": "service"}, {"requirements": JobRequirements(vm_mode=VmMode.SERVICE)}),
    ({"tags": ["x", "y"]}, {"tags": ("x", "y")}),
    ({"max_output_bytes": 10}, {"max_output_bytes": 10}),
]
ELSEWHERE = {
    "encoding",
    "include",
    "job_globals",
    "input",
    "priority",
    "run_at",
    "delay",
    "schedule",
    "timezone",
    "missed",
    "max_missed",
    "overlap",
    "jitter",
    "after",
    "unique_key",
    "unique_scope",
    "unique_policy",
    "sequence",
}
"""What is not part of the spec: see the tests below."""


@pytest.mark.parametrize(("options", "fields"), EVERY_OPTION, ids=lambda case: next(iter(case)))
def test_every_option_lands_in_the_spec(options: Options, fields: Options) -> None:
    spec = spec_of(options)
    plain = spec_of({})
    assert {name: getattr(spec, name) for name in fields} == dict(fields)
    assert [name for name in JobSpec.__struct_fields__ if getattr(spec, name) != getattr(plain, name)] in (
        list(fields),
        [],
    )


def test_no_option_is_forgotten_here() -> None:
    assert {name for options, _ in EVERY_OPTION for name in options} | ELSEWHERE == set(get_type_hints(OptionArguments))
    assert {*get_type_hints(OptionArguments), "app", "here", "relative_grants", "explicit", "with_empty_path"} == {
        *JobOptions.__struct_fields__,
        *("retries", "retry_on", "no_retry_on"),
    }


def test_encoding_priority_and_included_files_reach_the_job(app: App, client: FakeClient) -> None:
    job = app.job(encoding="msgpack", priority=7, include=["tests/unit/sdk/jobs.py"])(jobs.add)
    job.submit(1)
    request = client.requests[-1]
    assert isinstance(request.spec.payload, FunctionPayload)
    assert request.spec.payload.encoding is Encoding.MSGPACK
    assert request.jobs[0].priority == 7
    with pytest.raises(InvalidRequest, match=r"cannot include .*absent\.txt: no such file"):
        job.options(include=["absent.txt"]).submit(1)


def test_an_unknown_option_lists_those_that_exist() -> None:
    with pytest.raises(InvalidRequest, match="unknown option 'retrys'") as caught:
        spec_of({"retrys": 1})
    assert "retries" in (caught.value.hint or "")


@pytest.mark.parametrize(
    ("options", "field", "words"),
    [
        ({"retries": "3"}, "retries", "must be an integer"),
        ({"retries": True}, "retries", "must be an integer"),
        ({"retries": -1}, "retries", "between 0 and"),
        ({"timeout": 0}, "timeout", "greater than 0"),
        ({"timeout": -3.0}, "timeout", "greater than 0"),
        ({"timeout": "30s"}, "timeout", "Expected"),
        ({"retry_on": 3, "retries": 1}, "retry_on", "not an exception class"),
        ({"retry_on": (int,), "retries": 1}, "retry_on", "not an exception class"),
        ({"no_retry_on": "a b", "retries": 1}, "no_retry_on", "invalid exception class name"),
        ({"retry_on": ValueError}, "retry_on", "retries is 0"),
        ({"retry_on": ValueError, "no_retry_on": ValueError, "retries": 1}, "no_retry_on", "is in both retry_on"),
        ({"heartbeat_timeout": 0}, "heartbeat_timeout", "greater than 0"),
        ({"expires": -1}, "expires", "greater than 0"),
        ({"total_timeout": 0.0}, "total_timeout", "greater than 0"),
        ({"timeout": 61, "total_timeout": 60}, "timeout", "greater than total_timeout"),
        ({"grace": -1}, "grace", "between 0 and 3600"),
        ({"grace": 3601}, "grace", "between 0 and 3600"),
        ({"isolation": "none"}, "isolation", "none"),
        ({"encoding": "yaml"}, "encoding", "yaml"),
        ({"env": {"A": 1}}, "env", "str"),
        ({"env": ["A"]}, "env", "Expected"),
        ({"allow_read": "/data"}, "allow_read", "a list of paths"),
        ({"allow_write": 3}, "allow_write", "a list of paths"),
        ({"allow_read": [3]}, "allow_read", "3"),
        ({"allow_read": ["/"]}, "allow_read", "root directory"),
        ({"allow_net": "yes"}, "allow_net", "bool"),
        ({"allow_net": ["a.org"]}, "allow_net", "has no port"),
        ({"allow_net": ["a.org:443"], "isolation": "minimal"}, "allow_net", "full network access"),
        ({"secrets": "API_KEY"}, "secrets", "Expected"),
        ({"secrets": ["A-B"]}, "secrets", "A-B"),
        ({"secrets": ["A"], "env": {"A": "x"}}, "secrets", "both an environment variable and a secret"),
        ({"secrets": ["A", "A"]}, "secrets", "duplicate"),
        ({"secrets": ["BLIXARD_JOB_ID"]}, "secrets", "reserved for Blixard"),
        ({"secrets": [f"S{n}" for n in range(33)]}, "secrets", "33 entries"),
        ({"include": "data.csv"}, "include", "a list of paths"),
        ({"tags": "nightly"}, "tags", "Expected"),
        ({"cpus": 0}, "cpus", "greater than 0"),
        ({"nice": 20}, "nice", "between 0 and 19"),
        ({"nice": -1}, "nice", "between 0 and 19"),
        ({"nice": "19"}, "nice", "Expected"),
        ({"memory_mb": 1.5}, "memory_mb", "int"),
        ({"priority": "high"}, "priority", "int"),
        ({"name": ""}, "name", "characters"),
        ({"queue": ""}, "queue", "characters"),
        ({"retries": 1, "retry": RetryPolicy()}, "retries", "mutually exclusive"),
        ({"retry": RetryPolicy(factor=0)}, "retry", "factor must be between"),
        ({"env": {"A=B": "1"}}, "env", "A=B"),
        ({"tags": ["x"] * 33}, "tags", "33 entries"),
        ({"vm_mode": "service", "isolation": "minimal"}, "vm_mode", "isolation standard"),
        ({"image": "debian", "isolation": "minimal"}, "image", "requires a sandbox"),
        ({"image": ["pandas"]}, "image", "is not an image"),
        ({"image": Image(commands=["true"])}, "image", "require a base"),
        ({"allow_write": ["data/../.."], "isolation": 3}, "isolation", "Expected"),
        ({"input": "data.csv"}, "input", "a list of paths"),
        ({"input": [3]}, "input", "3 is not a path"),
        ({"input": {3: "data.csv"}}, "input", "invalid file path 3"),
        ({"input": {"../data.csv": "data.csv"}}, "input", "invalid input file path"),
        ({"input": ["/a/data.csv", "/b/data.csv"]}, "input", "would both be placed at data.csv"),
        ({"input": {f"f{number}": "data.csv" for number in range(257)}}, "input", "MAX_INPUTS"),
    ],
)
def test_a_wrong_value_names_the_option(options: Options, field: str, words: str) -> None:
    with pytest.raises(InvalidRequest, match=words) as caught:
        JobOptions().changed(options)  # type: ignore[arg-type]  # see Options
    assert caught.value.field == field
    assert caught.value.hint, "it must say what to do"


@pytest.mark.parametrize(
    ("written", "meant"), [("timout", "timeout"), ("retry_delay", "retry=RetryPolicy(delay=…)"), ("at", "run_at")]
)
def test_the_option_that_was_meant_is_named(written: str, meant: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        spec_of({written: 3})
    assert (caught.value.field, (caught.value.hint or "").partition("?")[0]) == (written, f"did you mean {meant}")


def test_every_option_says_what_it_takes() -> None:
    assert set(ACCEPTED_VALUES) == set(get_type_hints(OptionArguments))


def test_a_wrong_option_is_told_where_it_is_declared(app: App) -> None:
    with pytest.raises(InvalidRequest, match="isolation"):
        app.job(isolation="strong")


def test_a_job_may_be_told_when_to_run(app: App, client: FakeClient) -> None:
    job = app.job(delay=dt.timedelta(minutes=1))(jobs.add)
    job.submit(1)
    moment = dt.datetime(2026, 12, 24, 18, tzinfo=dt.UTC)
    job.options(run_at=moment).submit(1)
    job.options(run_at=moment).options(delay=2).submit(1)
    found = [(made.run_at, made.delay) for made in (request.jobs[0] for request in client.requests)]
    assert found == [(None, 60.0), (int(moment.timestamp()) * 1_000_000, None), (None, 2.0)]


@pytest.mark.parametrize(
    ("options", "field", "message"),
    [
        ({"run_at": "tomorrow"}, "run_at", "must be a datetime"),
        ({"run_at": dt.datetime(2026, 12, 24)}, "run_at", "no time zone"),  # noqa: DTZ001 - what is refused
        ({"run_at": dt.datetime(1960, 1, 1, tzinfo=dt.UTC)}, "run_at", "before 1970"),
        ({"delay": "1h"}, "delay", "'1h'"),
        ({"delay": True}, "delay", "True"),
        ({"delay": -1}, "delay", "got -1"),
        ({"delay": float("nan")}, "delay", "nan"),
        ({"delay": MAX_START_DELAY_SECONDS + 1}, "delay", "MAX_START_DELAY_SECONDS"),
        ({"delay": 1, "run_at": dt.datetime(2026, 12, 24, tzinfo=dt.UTC)}, "delay", "cannot be combined"),
    ],
)
def test_a_wrong_time_is_refused_where_it_is_given(options: Options, field: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message) as refused:
        spec_of(options)
    assert refused.value.field == field


def test_a_job_may_wait_for_others(app: App, client: FakeClient) -> None:
    job = app.job(jobs.add)
    first, second = job.submit(1), job.submit(2)
    job.options(after=[first, "other", second.when("failed"), first]).submit(3)
    wanted = [(first.id, On.COMPLETED), ("other", On.COMPLETED), (second.id, On.FAILED)]
    assert [(item.job, item.on) for item in client.requests[-1].jobs[0].after] == wanted
    job.options(after=first).submit(4)
    assert [item.job for item in client.requests[-1].jobs[0].after] == [first.id]


@pytest.mark.parametrize(
    ("after", "message"),
    [
        ([3], "3 is not a job"),
        (3, "invalid after: 3"),
        (["no id!"], "invalid after 'no id!'"),
        (["a", Dependency(job="a", on=On.ENDED)], "two conditions, completed and ended"),
        ([f"j{n}" for n in range(MAX_AFTER + 1)], "MAX_AFTER"),
    ],
)
def test_wrong_jobs_to_wait_for_are_refused_where_they_are_given(after: object, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message) as refused:
        spec_of({"after": after})
    assert refused.value.field == "after"


def test_a_job_may_hold_a_unique_key(app: App, client: FakeClient) -> None:
    job = app.job(unique_key="report")(jobs.add)
    job.submit(1)
    job.options(unique_scope=dt.timedelta(hours=1), unique_policy="reject").submit(1)
    job.options(unique_scope="pending", unique_policy="replace").submit(1)
    assert [request.jobs[0].unique for request in client.requests] == [
        Unique(key="report"),
        Unique(key="report", scope=UniqueScope.TIME, seconds=3600.0, policy=UniquePolicy.REJECT),
        Unique(key="report", scope=UniqueScope.PENDING, policy=UniquePolicy.REPLACE),
    ]
    with pytest.raises(InvalidRequest, match="several jobs cannot have the same unique_key"):
        next(job.map([1, 2]))
    with pytest.raises(InvalidRequest, match="cannot return an existing job"), app.transaction():
        job.submit(1)


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"unique_key": ""}, "unique_key"),
        ({"unique_key": "k", "unique_scope": "forever"}, "unique_scope"),
        ({"unique_key": "k", "unique_scope": "time"}, "unique_scope"),
        ({"unique_key": "k", "unique_scope": 0}, "unique_scope"),
        ({"unique_key": "k", "unique_policy": "ignore"}, "unique_policy"),
        ({"unique_scope": "pending"}, "unique_scope"),
        ({"unique_policy": "reject"}, "unique_policy"),
    ],
)
def test_a_wrong_unique_option_is_refused_where_it_is_given(options: Options, field: str) -> None:
    with pytest.raises(InvalidRequest) as refused:
        spec_of(options)
    assert refused.value.field == field


def test_an_end_that_does_not_exist_cannot_be_waited_for(app: App) -> None:
    with pytest.raises(InvalidRequest, match="'started'"):
        app.handle("a").when("started")


def test_a_priority_out_of_range_is_refused_where_it_is_declared() -> None:
    with pytest.raises(InvalidRequest, match=f"{MAX_PRIORITY}"):
        spec_of({"priority": MAX_PRIORITY + 1})


def test_relative_paths_become_absolute_and_tilde_is_the_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/somebody")
    grants = spec_of({"allow_read": ["data", "./more/../less"], "allow_write": ["~/out"]}).grants
    assert grants == Grants(
        read=(f"{tmp_path}/data", f"{tmp_path}/less"), write=("/home/somebody/out",), here=str(tmp_path)
    )


def test_options_change_one_thing_and_leave_the_declared_ones(app: App, client: FakeClient) -> None:
    declared = app.job(retry=RetryPolicy(delay=9.0), tags=["a"])(jobs.add)
    declared.options(retries=2).submit(1)
    declared.submit(1)
    first, second = (request.spec for request in client.requests)
    assert first.retry == RetryPolicy(delay=9.0, retries=2)
    assert second.retry == RetryPolicy(delay=9.0)
    assert first.tags == second.tags == ("a",)


def test_input_files_travel_with_the_job(app: App, client: FakeClient, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("bread")
    (tmp_path / "b.txt").write_text("milk")
    job = app.job(input={"in/a.txt": tmp_path / "a.txt", "b.txt": tmp_path / "b.txt"})(jobs.add)
    job.submit(1)
    inputs = client.requests[-1].jobs[0].inputs
    assert [item.path for item in inputs] == ["b.txt", "in/a.txt"]
    assert [client.store.blobs[item.digest] for item in inputs] == [b"milk", b"bread"]
    assert list(job.map([1, 2])) == [2, 3]
    assert [found.inputs for found in client.requests[-1].jobs] == [inputs, inputs]


def test_content_in_memory_travels_as_an_input_file(app: App, client: FakeClient, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("bread")
    job = app.job(input={"in/photo.jpg": b"\xff\xd8", "a.txt": tmp_path / "a.txt"})(jobs.add)
    job.submit(1)
    inputs = client.requests[-1].jobs[0].inputs
    assert {item.path: client.store.blobs[item.digest] for item in inputs} == {
        "a.txt": b"bread",
        "in/photo.jpg": b"\xff\xd8",
    }


def test_input_files_are_placed_as_the_command_line_places_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/somebody")
    given: list[str | Path] = ["data/a.txt", "./b.txt", "../c.txt", "/far/d.txt", "~/e.txt", Path("f.txt")]
    assert JobOptions().changed({"input": given}).input == {
        "data/a.txt": f"{tmp_path}/data/a.txt",
        "b.txt": f"{tmp_path}/b.txt",
        "c.txt": f"{tmp_path.parent}/c.txt",
        "d.txt": "/far/d.txt",
        "e.txt": "/home/somebody/e.txt",
        "f.txt": f"{tmp_path}/f.txt",
    }


def test_an_input_file_that_is_missing_is_told_before_anything_is_stored(
    app: App, client: FakeClient, tmp_path: Path
) -> None:
    for path, words in ((tmp_path / "none.txt", "missing"), (".", "working directory")):
        with pytest.raises(InvalidRequest, match=words) as caught:
            app.job(input=[path])(jobs.add).submit(1)
        assert caught.value.field == "input"
    assert client.requests == []


def test_an_input_file_is_sent_again_only_when_it_changes(app: App, client: FakeClient, tmp_path: Path) -> None:
    file = tmp_path / "a.txt"
    file.write_text("bread")
    job = app.job(input=[file])(jobs.add)
    digests = []
    for text in ("bread", "bread", "milk and honey"):
        file.write_text(text)
        job.submit(1)
        digests.append(client.requests[-1].jobs[0].inputs[0].digest)
    assert digests[0] == digests[1] != digests[2]


def test_other_content_of_an_input_file_is_another_map(app: App, client: FakeClient, tmp_path: Path) -> None:
    file = tmp_path / "a.txt"
    job = app.job(input=[file])(jobs.add)
    for text in ("bread", "bread", "milk and honey"):
        file.write_text(text)
        assert list(job.map([1], resume=True)) == [2]
    assert len(client.store.batches) == 2


class Forgetful(FakeClient):
    """Refuses jobs whose blobs it does not have."""

    async def submit_many(self, request: SubmitRequest) -> SubmitReply:
        for digest in {item.digest for job in request.jobs for item in job.inputs} | set(
            required_blobs(request.spec.payload)
        ):
            if digest not in self.store.blobs:
                raise BlobNotFound(digest)
        return await super().submit_many(request)


def test_what_was_uploaded_and_is_gone_is_sent_again(store: Store, tmp_path: Path) -> None:
    file = tmp_path / "a.txt"
    file.write_text("bread")
    with Client(lambda: Forgetful(store, store.run)) as client:
        job = App("shop", client=client).job(input=[file])(jobs.add)
        job.submit(1)
        sent = set(store.blobs)
        store.blobs.clear()
        job.submit(1)
    assert len(sent) == 2
    assert set(store.blobs) == sent
    assert len(store.jobs) == 2


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"limits": "api"}, "limits"),
        ({"limits": [3]}, "limits"),
        ({"limits": ["no name"]}, "limits"),
        ({"share": 0.5}, "share"),
        ({"share": Share("a", weight=0)}, "share"),
        ({"resources": {"gpu": "two"}}, "resources"),
        ({"resources": {"cpus": 2}}, "resources"),
        ({"labels": {"a": "b"}, "prefers": {"a": "b"}}, "prefers"),
        ({"sticky": ""}, "sticky"),
    ],
)
def test_wrong_limits_and_wishes_are_named(options: Options, field: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        spec_of(options)
    assert caught.value.field == field


def test_what_the_store_refuses_has_the_name_of_the_option() -> None:
    for field, option in (
        ("jobs[0].after[0].job", "after"),
        ("requests[2].jobs[7].inputs", "inputs"),
        ("queue", "queue"),
        (None, None),
    ):
        with pytest.raises(InvalidRequest) as refused, translate_error_fields():
            raise InvalidRequest("no", field=field)
        assert refused.value.field == option


def test_arguments_that_do_not_fit_are_refused_where_they_are_given() -> None:
    def pay(amount: int, *, to: str) -> None: ...

    @functools.wraps(pay)
    def within(*args: int, **named: str) -> None: ...

    check_signature(pay, [3], {"to": "Ada"})
    check_signature(within, [], {})  # what a decorator adds is not known here
    check_signature(max, [], {})  # nor what C code takes
    for args, named, told in (
        ([], {"to": "Ada"}, "'amount'"),
        ([1, 2], {"to": "x"}, "too many"),
        ([1], {"too": "x"}, "'to'"),
    ):
        with pytest.raises(InvalidRequest, match=told) as refused:
            check_signature(pay, args, named)
        assert refused.value.field == "arguments"
