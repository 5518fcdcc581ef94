"""A bulk operation applies its whole filter or refuses it."""

import pytest

from blixard import JobFilter
from tests.integration.serve_rig import running
from tests.support import own_user
from tests.support.shell import run
from tests.waiting import until

PAST, FUTURE = "2001-01-01T00:00:00Z", "2999-01-01T00:00:00Z"
TEXTS = ("name", "tag", "queue", "batch", "schedule", "error", "parent", "key", "actor", "contains", "sequence")
MATCHING_NOTHING = [
    *((field, text) for field in TEXTS for text in ("other", "")),
    *(("since", FUTURE), ("ended_since", FUTURE), ("until", PAST), ("ended_until", PAST)),
    *(("problem", 0), ("problem", 999), ("workflows", True), ("states", ["cancelled"])),
]
CODE = """
import blixard

def fail(line):
    raise ValueError(line)

def parent():
    blixard.current_job().submit(fail, "child")
"""


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("filters")


@pytest.fixture(scope="module")
def http(home):
    with (
        running(home / "data", worker=True) as server,
        own_user.client(base_url=server.url) as client,
    ):
        for customer in (77, 78):
            run(home, "run", "--name", "mail", "--tag", f"customer:{customer}", "--tag", "export", "--", "true")
        yield client


def count_exports(http):
    return len(http.get("/api/v1/jobs?tag=export").json()["jobs"])


def test_prune_refuses_two_tags(home, http):
    done = run(home, "prune", "--tag", "customer:77", "--tag", "export")
    assert done.returncode == 2
    assert "--tag takes one value" in done.stderr
    assert count_exports(http) == 2


def test_pruning_named_jobs_does_not_apply_a_new_retention(tmp_path, monkeypatch):
    for tag in ("customer:77", "customer:78"):
        run(tmp_path, "run", "--tag", tag, "--", "true")
    monkeypatch.setenv("BLIXARD_STORAGE__COMPLETED_RETENTION", "1s")
    until(lambda: "2 jobs" in run(tmp_path, "prune", "--dry-run").stdout, "both jobs have expired")
    assert run(tmp_path, "prune", "--tag", "customer:77").stdout == "removed 1 job\n"
    assert run(tmp_path, "prune").stdout == "removed 1 job\n"


def test_the_prune_route_refuses_a_filter(http):
    assert http.post("/api/v1/prune?tag=customer:77").status_code == 400


def test_a_listing_refuses_a_repeated_filter(home, http):
    done = run(home, "jobs", "--json", "--tag", "customer:77", "--tag", "export")
    assert (done.returncode, done.stdout) == (2, "")
    assert "--tag takes one value" in done.stderr
    assert "--search takes one value" in run(home, "problems", "--search", "a", "--search", "b").stderr


@pytest.mark.parametrize(("path", "action"), [("manage", "delete"), ("bulk", "cancel")])
@pytest.mark.parametrize(
    ("where", "field"),
    [
        ('{"name": "mail", "tags": ["customer:77"]}', "tags"),
        ('{"name": "mail", "state": "failed"}', "state"),
        ('{"tag": "customer:77", "tag": "export"}', "tag"),
        ('{"tag": "customer:77"}, "where": {"name": "mail"}', "where"),
    ],
)
def test_unknown_and_repeated_fields_are_refused(http, path, action, where, field):
    body = f'{{"action": "{action}", "where": {where}}}'
    response = http.post(f"/api/v1/jobs/{path}", content=body, headers={"content-type": "application/json"})
    assert response.status_code == 400
    assert response.json()["field"].endswith(field)
    assert count_exports(http) == 2


def test_the_dashboard_lists_but_does_not_change_with_two_times(http):
    query = {"filter": "tag:export since:1s since:1d"}
    listing = http.get("/ui/jobs", params=query)
    assert listing.text.count('<tr id="row-') == 2
    assert "applies only the last one" in listing.text
    assert http.get("/ui/jobs/all", params=query | {"action": "delete"}).status_code == 400


def test_no_filter_hides_another(home, http):
    (home / "work.py").write_text(CODE)
    run(home, "map", "--files", "work.py:fail", "work.py")
    run(home, "schedule", "add", "daily", "--every", "1d", "--", "false")
    run(home, "schedule", "run", "daily")
    run(home, "submit", "--id", "top", "work.py:parent")
    run(home, "wait", "top")
    jobs = http.get("/api/v1/jobs").json()["jobs"]
    run(home, "wait", *(job["id"] for job in jobs))
    batch = next(job["id"].partition(".")[0] for job in jobs if job["id"].startswith("map_"))

    def select(where):
        request = {"action": "delete", "dry_run": True, "where": where, "needs": list(where)}
        response = http.post("/api/v1/jobs/manage", json=request)
        return {} if response.status_code in (400, 404) else response.json()["matched"]

    assert {field for field, _ in MATCHING_NOTHING} == set(JobFilter.__struct_fields__)
    matching = {"name": "mail", "batch": batch, "schedule": "daily", "parent": "top", "error": "ValueError"}
    matching |= {"states": ["failed"], "since": PAST, "ended_since": PAST, "ended_until": FUTURE, "contains": "child"}
    for selector in matching.items():
        assert select(dict([selector])), selector
        assert [other for other in MATCHING_NOTHING if select(dict([selector, other]))] == [], selector
