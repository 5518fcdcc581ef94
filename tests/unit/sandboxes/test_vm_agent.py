"""How the agent in a virtual machine measures the CPU time of its programs."""

from types import SimpleNamespace

import pytest

from blixard.sandboxes.agent import in_vm as agent
from blixard.sandboxes.agent import messages


def test_preemption_does_not_change_cpu_time(tmp_path, monkeypatch):
    statistics = tmp_path / "cpu.stat"
    statistics.write_text("usage_usec 3000000\n")

    def process_time_after_preemption():
        statistics.write_text("usage_usec 3050000\n")
        return 1.05

    monkeypatch.setattr(agent, "DAEMON_GROUP", str(tmp_path))
    monkeypatch.setattr(agent, "time", SimpleNamespace(process_time=process_time_after_preemption))
    assert agent._measure_cpu_time(messages.MeasureCpuTime(1)) == pytest.approx(2)
