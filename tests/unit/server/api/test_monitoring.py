"""The rules and the dashboard that we give for Prometheus and Grafana name metrics that the server has."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec

from tests.unit.server.api.harness import Api

MONITORING = Path(__file__).parents[4] / "examples" / "monitoring"
OURS = re.compile(r"\bblixard_\w+")


class Rule(msgspec.Struct, forbid_unknown_fields=True):
    alert: str
    expr: str
    labels: dict[str, str]
    annotations: dict[str, str]
    duration: str = msgspec.field(name="for")


class Group(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    rules: list[Rule]


class RuleFile(msgspec.Struct, forbid_unknown_fields=True):
    groups: list[Group]


class Target(msgspec.Struct):
    expr: str


class Panel(msgspec.Struct):
    id: int
    title: str
    targets: list[Target]


class Dashboard(msgspec.Struct):
    title: str
    panels: list[Panel]


async def exposed(api: Api) -> tuple[set[str], str]:
    """Return the names of all metrics once jobs wait and workers live, and the whole text."""
    await api.submit(3)
    session = await api.register()
    await api.client.post(f"/workers/{session}/sync", json={"session": session, "number": 1, "want": 1})
    await api.plane.maintenance.prune_now()
    text = (await api.client.get("/metrics")).text
    return set(re.findall(r"^(blixard_\w+)", text, re.MULTILINE)), text


async def test_the_alerts_name_metrics_that_exist(api: Api) -> None:
    names, text = await exposed(api)
    names |= set(re.findall(r"^# TYPE (blixard_certificate_\w+)", text, re.MULTILINE))  # It has no sample without TLS.
    rules = msgspec.yaml.decode((MONITORING / "alerts.yaml").read_bytes(), type=RuleFile).groups[0].rules
    assert len(rules) > 3
    for rule in rules:
        assert set(OURS.findall(rule.expr)) <= names, rule.alert
        assert re.fullmatch(r"\d+m", rule.duration)
        assert {"summary", "description"} == set(rule.annotations)


async def test_the_dashboard_names_metrics_that_exist(api: Api) -> None:
    names, _ = await exposed(api)
    panels = msgspec.json.decode((MONITORING / "grafana.json").read_bytes(), type=Dashboard).panels
    assert len({panel.id for panel in panels}) == len(panels) > 5
    for panel in panels:
        found = {name for target in panel.targets for name in OURS.findall(target.expr)}
        assert found, panel.title
        assert found <= names, panel.title


async def test_metrics_count_what_needs_a_look(api: Api) -> None:
    await api.submit()
    lines = (await api.client.get("/metrics")).text.splitlines()
    assert 'blixard_troubles{code="no_workers"} 1.0' in lines
    assert 'blixard_troubles{code="jobs_fail"} 0.0' in lines


async def test_metrics_tell_how_queues_stand_and_how_long_answers_take(api: Api) -> None:
    _, text = await exposed(api)
    lines = text.splitlines()
    assert 'blixard_queue_jobs{queue="default",state="pending"} 2.0' in lines
    assert 'blixard_queue_demand{queue="default"} 3.0' in lines
    assert (await api.client.get("/demand")).json() == {"queue": "default", "demand": 3}
    assert (await api.client.get("/demand?queue=unused")).json() == {"queue": "unused", "demand": 0}
    assert "blixard_leases 1.0" in lines
    assert 'blixard_http_request_seconds_count{route="submit"} 1.0' in lines
    assert 'blixard_vms{state="busy"} 0.0' in lines
    waits = re.search(r'^blixard_oldest_waiting_seconds\{queue="default"\} (\S+)$', text, re.MULTILINE)
    assert waits is not None
    assert 0 <= float(waits[1]) < 600


async def test_outbox_metrics(api):
    report = {"app": "shop", "name": "default", "waiting": 3, "rejected": 1, "oldest_at": "2020-01-01T00:00:00Z"}
    await api.trusted.put("/outboxes", json=report)
    text = (await api.client.get("/metrics")).text
    assert 'blixard_outbox_rows{app="shop",outbox="default",state="waiting"} 3.0' in text
    assert 'blixard_app_workers{app="shop"} 0.0' in text
    assert 'blixard_troubles{code="outbox_rejected"} 1.0' in text
    assert re.search(r"blixard_outbox_oldest_seconds\{.*\} [1-9]", text)
