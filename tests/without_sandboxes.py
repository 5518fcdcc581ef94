"""A pytest plugin for hosts where sandboxes cannot work, such as default containers. It does nothing elsewhere.

It skips the tests that need a sandbox and lists them at the end. In CI, ``tier_selection`` turns skips into failures.
"""

from __future__ import annotations

from collections import Counter

import pytest

from blixard.execution.backends.sandbox.probe import probe

REASON = "needs a sandbox"
ENVIRONMENT_ERRORS = (
    "Operation not permitted",
    "Permission denied",
    "Function not implemented",
    "No space left",
    "require Linux",
)


def find_obstacle():
    """Return why the host denies sandboxes. Any other failure of the probe is a bug, which must fail the tests."""
    return probe() if any(text in (probe() or "") for text in ENVIRONMENT_ERRORS) else None


def pytest_configure(config):
    config.addinivalue_line("markers", "sandboxed: needs a sandbox, and would not fail promptly with the probe's error")


def needs_sandbox(item):
    harness = getattr(item.callspec.params.get("harness"), "name", "") if hasattr(item, "callspec") else ""
    is_marked = item.get_closest_marker("sandboxed") or type(item).__name__ == "RelayedTest"  # network_relay.py
    return is_marked or harness.startswith(("sandbox-", "wasm-standard"))


def pytest_collection_finish(session):
    """Probe now, before a test can patch anything."""
    if session.items and find_obstacle():
        for item in filter(needs_sandbox, session.items):
            item.add_marker(pytest.mark.skip(reason=REASON))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Report a test as skipped if it failed with the probe's own error."""
    report = yield
    if report.failed and call.excinfo and (obstacle := find_obstacle()):
        output = f"{call.excinfo.value} {getattr(call.excinfo.value, 'stderr', '')} {report.longreprtext}"
        if obstacle.partition("; ")[0] in output:
            report.outcome, report.longrepr = "skipped", (str(item.path), item.location[1] + 1, REASON)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter):
    skipped = terminalreporter.stats.get("skipped", [])
    ours = [report for report in skipped if REASON in str(report.longrepr)]
    skipped[:] = [report for report in skipped if report not in ours]  # pytest would print a line for each
    yield
    skipped += ours
    if ours:
        terminalreporter.section(f"SANDBOXES DO NOT WORK HERE: {len(ours)} tests were skipped", yellow=True, bold=True)
        for path, count in sorted(Counter(report.nodeid.partition("::")[0] for report in ours).items()):
            terminalreporter.line(f"{count:5} {path}")
        terminalreporter.line(f"Cause and fix: {find_obstacle()}")
