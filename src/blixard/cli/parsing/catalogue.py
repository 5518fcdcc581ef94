"""The command table. A command's module is imported on first use, which keeps `blixard --help` fast."""

from __future__ import annotations

import functools
import importlib
import sys

from blixard.cli.parsing.grammar import CommandGroup, command_name
lazy from blixard.system.platforms import require_linux, require_unix

_RUN, _INSPECT, _SERVE = "Run jobs", "Inspect and change jobs", "Servers and workers"
_MONITOR, _ACCESS, _MAINTAIN = "Monitoring and diagnostics", "Users and access", "Maintenance"
COMMANDS: dict[str, tuple[str, str, str]] = {
    "run": ("run", _RUN, "Run a script, function, command or Wasm module as a job."),
    "submit": ("run", _RUN, "Submit a job and print its id without waiting."),
    "transaction": ("transaction", _RUN, "Submit the jobs in a file atomically."),
    "map": ("map", _RUN, "Call a function once per input line, each call as a job."),
    "schedule": ("automation.schedule", _RUN, "Run jobs on a cron schedule or at an interval."),
    "trigger": ("automation.trigger", _RUN, "Run jobs on incoming webhooks (GitHub, GitLab, Stripe and others)."),
    "sandbox": ("sandbox", _RUN, "Manage persistent sandboxes."),
    "mcp": ("mcp", _RUN, "Serve sandboxes to an AI agent (Model Context Protocol)."),
    "jobs": ("jobs", _INSPECT, "List jobs, newest first."),
    "maps": ("maps", _INSPECT, "List maps and their job counts, newest first."),
    "problems": ("problems", _INSPECT, "List failed jobs grouped by error."),
    "job": ("jobs", _INSPECT, "Show the details of a job."),
    "logs": ("jobs", _INSPECT, "Show or follow the output of a job."),
    "wait": ("wait", _INSPECT, "Wait for jobs to finish."),
    "stream": ("stream", _INSPECT, "Stream the values that a job yields or emits."),
    "signal": ("signal", _INSPECT, "Send a signal to a job."),
    "artifacts": ("artifacts", _INSPECT, "List or download a job's output files."),
    "events": ("events", _INSPECT, "Show or follow job events."),
    "cancel": ("jobs", _INSPECT, "Cancel waiting or running jobs."),
    "retry": ("retry", _INSPECT, "Retry failed or cancelled jobs, optionally with updated code."),
    "move": ("move", _INSPECT, "Move waiting jobs to another queue."),
    "rerun": ("jobs", _INSPECT, "Submit a copy of a job."),
    "why": ("jobs", _INSPECT, "Explain why a job is not running."),
    "serve": ("system.serve", _SERVE, "Run the server with a local worker."),
    "worker": ("system.serve", _SERVE, "Run a worker."),
    "deploy": ("automation.deploy", _SERVE, "Deploy an app's functions for submission by name."),
    "undeploy": ("automation.deploy", _SERVE, "Remove an app's deployed functions."),
    "functions": ("automation.deploy", _SERVE, "List the deployed functions."),
    "workers": ("system.workers", _SERVE, "List, drain and cordon workers."),
    "queue": ("limit", _SERVE, "Pause, resume and limit queues."),
    "function": ("function", _SERVE, "Pause and resume the jobs of one function."),
    "limit": ("limit", _SERVE, "Manage concurrency and rate limits."),
    "vms": ("system.vm", _SERVE, "List the virtual machines on this host."),
    "vm": ("system.vm", _SERVE, "Set up and manage virtual machines."),
    "cluster": ("system.cluster", _SERVE, "Create and manage a cluster."),
    "status": ("system.cluster", _MONITOR, "Show the health of this host or cluster."),
    "top": ("top", _MONITOR, "Show a live overview of queues, running jobs and failures."),
    "dashboard": ("system.dashboard", _MONITOR, "Print a link that signs you in to the dashboard."),
    "stats": ("system.admin", _MONITOR, "Count jobs by state and queue."),
    "doctor": ("system.doctor", _MONITOR, "Diagnose this host and suggest fixes."),
    "webhook": ("automation.webhook", _MONITOR, "Send events to other services."),
    "secret": ("teams.secret", _ACCESS, "Manage secrets, which are granted to jobs by name."),
    "namespace": ("teams.namespace", _ACCESS, "Manage namespaces, which isolate teams on one server."),
    "quota": ("teams.quota", _ACCESS, "Manage the resource quotas of namespaces."),
    "member": ("teams.member", _ACCESS, "Assign namespace roles to users and groups."),
    "person": ("teams.member", _ACCESS, "List, disable and enable users."),
    "token": ("teams.token", _ACCESS, "Create, list and revoke access tokens."),
    "login": ("teams.login", _ACCESS, "Log in to a server."),
    "logout": ("teams.login", _ACCESS, "Log out of a server."),
    "whoami": ("teams.audit", _ACCESS, "Show your identity and permissions."),
    "audit": ("teams.audit", _ACCESS, "Show the audit log."),
    "config": ("system.config", _MAINTAIN, "Show settings and their sources."),
    "image": ("system.image", _MAINTAIN, "List, build and remove images."),
    "backup": ("system.backup", _MAINTAIN, "Back up the database and blobs without stopping the server."),
    "restore": ("system.restore", _MAINTAIN, "Create a data directory from a backup."),
    "store": ("system.store", _MAINTAIN, "Put a restored or moved store into service."),
    "verify": ("system.verify", _MAINTAIN, "Check the integrity of backups and data directories."),
    "prune": ("system.prune", _MAINTAIN, "Delete expired jobs, events and blobs now."),
    "compact": ("system.compact", _MAINTAIN, "Shrink the database of a stopped server."),
    "uninstall": ("system.uninstall", _MAINTAIN, "List and delete Blixard's data on this host."),
    "version": ("system.admin", _MAINTAIN, "Print the version."),
}
IN_SHORT_HELP = (
    *("run", "map", "submit", "schedule", "sandbox", "mcp"),
    *("jobs", "job", "logs", "wait", "why", "retry", "cancel"),
    *("serve", "worker", "status", "top", "doctor"),
)
"""Commands that `blixard --help` shows."""
UNIX_ONLY = ("serve", "worker", "backup", "restore", "verify", "compact")
"""Commands that work on this host's store or workers."""
LINUX_ONLY = (
    *("vm", "vms"),
    *(f"cluster {name}" for name in ("setup", "init", "join", "dev", "backup", "restore", "verify")),
)
"""Commands and groups that work on this host's VMs or cluster nodes."""

GLOBAL_OPTIONS = {"--server": "server", "--data-dir": "data_dir", "--config": "config", "--namespace": "namespace"}
"""The global options that take a value, and their parameter names."""
COMPLETE_VARIABLE = "_BLIXARD_COMPLETE"
"""The environment variable that marks a request from a completion script."""
HELP_ALL = "--help-all"
HELP = "Run jobs in isolated sandboxes from a durable queue."


def load_group(name: str) -> CommandGroup:
    """Import the module that defines a command and return its declarations."""
    found: CommandGroup = importlib.import_module(f"blixard.cli.commands.{COMMANDS[name][0]}").app
    if sys.platform != "linux":
        _guard_commands(found, ())
    return found


def _guard_commands(group: CommandGroup, parents: tuple[str, ...]) -> None:
    """Make the commands that need another platform say so. Their help still works."""
    for name, inner in group.groups.items():
        _guard_commands(inner, (*parents, name))
    for command in group.commands:
        path = " ".join((*parents, command.name or command_name(command.function)))
        wrap = functools.wraps(command.function)
        if path.split()[0] in UNIX_ONLY and sys.platform != "darwin":
            command.function = wrap(lambda _path=path, **_: require_unix(f"`blixard {_path}`"))
        elif path in LINUX_ONLY or path.split()[0] in LINUX_ONLY:
            command.function = wrap(lambda _path=path, **_: require_linux(f"`blixard {_path}`"))
