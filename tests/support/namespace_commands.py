"""Command lines that try to reach another namespace's data."""

from __future__ import annotations

SECRET = "classified"
"""It stands in all that `default` has."""
TRIED: dict[str, tuple[str, ...]] = {
    "schedule": ("schedule list", "schedule show schedule-a", "schedule run schedule-a", "schedule remove schedule-a"),
    "sandbox": ("sandbox list --json", "sandbox show agent.shared", "sandbox delete agent.shared"),
    "functions": ("functions",),
    "undeploy": ("undeploy words",),
    "jobs": ("jobs", "jobs --json"),
    "maps": ("maps", "maps --json"),
    "problems": ("problems",),
    "job": ("job job-a",),
    "logs": ("logs job-a",),
    "wait": ("wait job-a",),
    "stream": ("stream job-a",),
    "signal": ("signal job-a go",),
    "artifacts": ("artifacts job-a",),
    "events": ("events", "events --job job-a"),
    "cancel": ("cancel job-a", f"cancel --tag {SECRET} --yes"),
    "retry": ("retry job-a", f"retry --tag {SECRET} --yes"),
    "rerun": ("rerun job-a",),
    "why": ("why job-a",),
    "workers": ("workers", "workers drain worker-a"),
    "queue": ("queue list",),
    "limit": ("limit list", "limit remove limit-a"),
    "cluster": ("cluster status", "cluster token"),
    "status": ("status",),
    "top": ("top --once",),
    "stats": ("stats",),
    "secret": ("secret list", "secret remove SECRET_A"),
    "webhook": ("webhook list", "webhook test hook", "webhook remove hook"),
    "trigger": ("trigger list", "trigger show trigger-a", "trigger rotate trigger-a", "trigger remove trigger-a"),
    "member": ("member list default", "member remove default --group classified"),
    "person": ("person list",),
    "namespace": ("namespace list", "namespace add other", "namespace remove default"),
    "quota": ("quota list", "quota set default --cpus 1"),
    "token": ("token list",),
    "audit": ("audit", "audit --after 0 --json"),
    "whoami": ("whoami",),
    "prune": ("prune",),
}
