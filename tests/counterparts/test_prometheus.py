"""The alert rules and the panels of ``examples/monitoring``, loaded into a real Prometheus that watches a server of
ours.
"""

from __future__ import annotations

import json
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Any

import pytest

from tests.counterparts.install import install
from tests.integration.serve_rig import running
from tests.ports import hold_ports
from tests.support import own_user
from tests.waiting import until

ROOT = Path(__file__).parents[2]
MONITORING = ROOT / "examples" / "monitoring"
CONFIG = """
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [%s]
scrape_configs:
  - job_name: blixard
    authorization: {credentials: "%s"}
    static_configs: [{targets: ["%s"]}]
"""


class Prometheus:
    def __init__(self, url: str) -> None:
        self._url = url

    def ask(self, place: str, **query: str) -> Any:
        """Return the data of an answer; None while it does not answer."""
        try:
            with urllib.request.urlopen(
                f"{self._url}/api/v1/{place}?{urllib.parse.urlencode(query)}", timeout=10
            ) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            if error.code == HTTPStatus.SERVICE_UNAVAILABLE:  # it is starting
                return None
            raise AssertionError(error.read().decode()) from error
        except OSError:
            return None

    def value(self, expression: str) -> list[Any]:
        found = self.ask("query", query=expression.replace("$__rate_interval", "1m"))
        return found["result"] if found else []


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    programs = install("prometheus") / "usr/bin"
    directory = tmp_path_factory.mktemp("prometheus")
    with running(directory / "data") as server, hold_ports() as port:
        backup = [sys.executable, "-m", "blixard", "--data-dir", directory / "data", "backup", directory / "backup"]
        subprocess.run(backup, check=True)
        config = directory / "prometheus.yml"
        token = own_user.create_token(server.url, "read")
        config.write_text(CONFIG % (MONITORING / "alerts.yaml", token, urllib.parse.urlsplit(server.url).netloc))
        address = f"127.0.0.1:{port}"
        words = [programs / "prometheus", f"--config.file={config}", f"--web.listen-address={address}"]
        process = subprocess.Popen([*words, f"--storage.tsdb.path={directory / 'series'}"], stderr=subprocess.DEVNULL)
        try:
            found = Prometheus(f"http://{address}")
            until(lambda: bool(found.value('up{job="blixard"} == 1')), "our server is watched")
            yield found
        finally:
            process.terminate()
            process.wait(60)


def test_it_evaluates_every_alert_and_none_is_raised(prometheus: Prometheus) -> None:
    def rules() -> list[Any]:
        found = prometheus.ask("rules")
        return [rule for group in found["groups"] for rule in group["rules"]]

    until(lambda: all(rule["health"] != "unknown" for rule in rules()), "the rules are evaluated")
    assert [(rule["name"], rule.get("lastError"), rule["state"]) for rule in rules()] == [
        (rule["name"], None, "inactive") for rule in rules()
    ]
    assert len(rules()) > 3


def test_it_understands_every_panel(prometheus: Prometheus) -> None:
    panels = json.loads((MONITORING / "grafana.json").read_text())["panels"]
    expressions = [target["expr"] for panel in panels for target in panel["targets"]]
    shown = [expression for expression in expressions if prometheus.value(expression)]  # raises for what it refuses
    assert "max(blixard_leases)" in shown
