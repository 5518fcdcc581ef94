"""The real control plane on a fake clock. All jobs are observed after each operation, and the changes are checked."""

import contextlib
import copy
import dataclasses
import functools
import itertools

import msgspec

import blixard
from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.services.maintenance.loop import noop
from blixard.core.services.maintenance.pruner import Pruner
from blixard.core.services.maintenance.rescuer import Rescuer, RescuerConfig
from blixard.domain.payload import FunctionPayload
from blixard.testing.clock import FakeClock
from tests.conformance.services.life_cycle import rules
from tests.conformance.services.life_cycle.functions import ORDERS
from tests.conformance.services.life_cycle.ledger import Change, Ledger, Request, Status
from tests.conformance.services.life_cycle.store import InlineDatabase, NoLogs

CONFIG = ControlPlaneConfig(lease_seconds=1e9)
MAX_DEPTH = 2
MAX_JOBS = 9
"""Deeper and later jobs submit no children, which bounds the cost of a history."""
OBSERVE = (
    "SELECT id, state, error ->> 'type', finished_at, cancel_requested_at NOT NULL FROM jobs "
    "WHERE namespace = 'default' ORDER BY seq"
)
OBSERVE_PLACES = (
    "SELECT j.id, c.queue, j.state, j.held_by FROM jobs AS j JOIN placement_classes AS c ON c.id = j.class_id "
    "WHERE j.namespace {} 'default'"
)
KEPT_TABLES = {
    *("schema_migrations", "namespaces", "queues", "limits", "removed_limits", "quotas", "tokens", "actors"),
    *("history_place", "history_bounds", "schedule_guard", "events", "store_facts", "old_jobs"),
}
"""Settings, tables of a fixed size, and the newest event. Retention must empty every other table."""


@blixard.App("history").job
def run():
    """Only the options of this function are used."""


class World:
    def __init__(self, functions, page_size):
        self._page_size = page_size
        self.functions = {function.name: function for function in functions}
        self.clock = FakeClock()
        self.database = InlineDatabase()
        self.ledger = Ledger()
        self.plane = self._build_plane()
        self.numbers = itertools.count(1)
        self.lines = [f"{each.name}: {each.options} {list(each.program)}" for each in functions]
        """The history so far, for people."""
        self.log(f"pages have {page_size} jobs")
        self.backup = None
        self.is_erasing = False
        """Whether the current operation is a user's deletion."""
        self._rows = []

    def _build_plane(self):
        plane = build_control_plane(self.database, None, NoLogs(), CONFIG, self.clock)
        list_page = plane.queries.list_id_page

        def list_small_page(namespace, where, *, limit, **options):
            return list_page(namespace, where, limit=min(limit, self._page_size), **options)

        plane.queries.list_id_page = list_small_page
        return plane

    def log(self, text):
        self.lines.append(f"day {self.clock.monotonic() / 86400:.1f}: {text}")

    def make_request(self, name, *, parent=None, after=(), results=(), batch=None, omit=(), order=0, token=None):
        """Return the submission of a function. A workflow's child loses the options that it may not have."""
        options = self.functions[name].options
        if parent is not None:
            omit = ("unique_key", "unique_scope", "unique_policy", "share", *omit)
            omit += ("priority",) if options.get("priority", 0) > max(parent.request.job.priority, 0) else ()
        parsed = run.options(**{key: value for key, value in options.items() if key not in omit}).template.options
        spec = parsed.spec(name, FunctionPayload(function=f"history:{name}"))
        arguments = msgspec.Raw(msgspec.json.encode([0, ORDERS[order % len(ORDERS)]]))
        job = msgspec.structs.replace(parsed.model(), after=after, results=results, arguments=arguments)
        return Request(spec, job, self.choose_program(name, parent), batch, token=token)

    def choose_program(self, name, parent):
        program = self.functions[name].program
        if len(self.ledger.jobs) < MAX_JOBS and (parent is None or parent.depth + 1 < MAX_DEPTH):
            return program
        return tuple(instruction for instruction in program if instruction[0] not in {"submit", "call", "map"})

    @contextlib.contextmanager
    def operation(self, requests=None, *, parent=None, is_manual=False):
        """Observe the effects of the enclosed call, and add them to the list that this yields.

        ``requests`` describes the jobs that it may store, by id. ``is_manual`` is true if a user asks for a retry.
        """
        self.clock.advance(0.001)
        self.is_erasing = False
        changes = []
        yield changes
        rules.check_untouched(self.ledger.foreign, self.list_placed(is_foreign=True))
        rows = self.database.query(OBSERVE)
        if rows != self._rows:
            self._rows = rows
            changes += self._observe({row[0]: Status(*row[1:]) for row in rows}, requests or {}, parent)
            if self.ledger.has_moves:  # A replay may reopen a moved child in the queue that its code names.
                self.observe_queues()
            self.ledger.record(changes, self.clock.now(), is_manual=is_manual)
            rules.check_changes(self.ledger, changes)

    def list_placed(self, *, is_foreign):
        """Return the id, queue, state and pause of the history's jobs, or of the other namespace's."""
        return set(self.database.query(OBSERVE_PLACES.format("<>" if is_foreign else "=")))

    def observe_queues(self):
        for job_id, queue, *_ in self.list_placed(is_foreign=False):
            job = self.ledger.jobs[job_id]
            if job.spec.queue != queue:
                job.request = dataclasses.replace(job.request, spec=msgspec.structs.replace(job.spec, queue=queue))

    def _observe(self, statuses, requests, parent):
        ledger = self.ledger
        now = self.clock.now()
        known = {job.id: job for job in ledger.list_stored()}
        for job in known.values():
            if job.id not in statuses:
                self.lines.append(f"    {job.id} is deleted")
                if not self.is_erasing:
                    rules.check_deletion(job, CONFIG.pruner, now)
                job.was_erased = self.is_erasing
                job.is_stored = False
        new = [job_id for job_id in statuses if job_id not in known]
        for job_id in new:
            if job_id in ledger.jobs:
                rules.check_resubmission(ledger, ledger.jobs[job_id], parent)
        for job_id in new:
            request = ledger.schedule if job_id.startswith("sch_") else requests[job_id]
            known[job_id] = ledger.add(job_id, request, parent, now)
        changes = []
        for job_id, status in statuses.items():
            job = known[job_id]
            if status != job.status:
                changes.append(Change(job, job.status))
                job.status = status
                details = [status.state, status.error, "cancelling" * (status.is_cancelling and not job.is_finished)]
                self.lines.append(f"    {job_id} ({job.spec.name}) is {', '.join(filter(None, details))}")
        return changes

    async def maintain(self):
        with self.operation():
            await self.plane.maintenance.run_once()

    async def advance(self, seconds):
        """Let time pass, then run the passes of the maintenance loop."""
        self.clock.advance(seconds)
        self.log(f"{seconds} s have passed")
        await self.maintain()
        rules.check_deadlines(self.ledger, self.clock.now())
        with self.operation():
            await self.plane.maintenance.find(Pruner).run_once()
            pruned = self.ledger.foreign - self.list_placed(is_foreign=True)
            self.ledger.foreign -= {row for row in pruned if "cancelled" in row}

    async def expire_sessions(self):
        """Watch silent workers until their leases end. The plane's own rescuer has leases that outlast a history."""
        stored = self.plane._core.repositories
        config = RescuerConfig(interval=10)
        rescuer = Rescuer(stored.sessions, stored.leases, self.clock, config, None, noop)
        for _ in range(3):
            with self.operation():
                await rescuer.run_once()
            self.clock.advance(config.interval)
        await self.maintain()

    def back_up(self):
        self.database.back_up()
        self.backup = copy.deepcopy(self.ledger)

    async def restore(self):
        """Start a new server on the backup. What has happened since then no longer counts, but the time has passed."""
        await self.plane.changes.stop()
        self.database.restore()
        self.ledger = copy.deepcopy(self.backup)
        self.plane = self._build_plane()
        self._rows = []

    def list_used_tables(self):
        return [name for (name,) in self.database.query(_build_usage_query(self.database.connection))]


@functools.cache
def _build_usage_query(connection):
    names = connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%'")
    queries = [f"SELECT '{name}' WHERE EXISTS (SELECT 1 FROM {name})" for (name,) in names if name not in KEPT_TABLES]
    return " UNION ALL ".join(queries)
