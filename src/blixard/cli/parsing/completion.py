"""Shell completion of ids and names. Errors and timeouts produce no suggestions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from blixard.cli.invocation import Invocation
from blixard.cli.parsing.catalogue import GLOBAL_OPTIONS
from blixard.cli.parsing.grammar import Completer, CompletionContext, Suggestions
from blixard.domain.rules.limits import MAX_LIST_JOBS
from blixard.errors import BlixardError
lazy from blixard.cli.local_vms import find_vms, vm_directory
lazy from blixard.client.async_client import AsyncClient
lazy from blixard.protocol.boxes import SandboxState

MAX_SUGGESTIONS = 50
TIMEOUT_SECONDS = 2.0


def _completer(fetch: Callable[[Invocation], Awaitable[Suggestions]]) -> Completer:
    """Turn a function that lists all candidates into a completion callback."""

    def complete(ctx: CompletionContext, incomplete: str) -> Suggestions:
        invocation = _make_invocation(ctx)
        try:
            found = invocation.run(asyncio.wait_for(fetch(invocation), TIMEOUT_SECONDS))
        except BlixardError, TimeoutError, OSError:
            return []
        return [(word, description) for word, description in found if word.startswith(incomplete)]

    return complete


def _client_completer(fetch: Callable[[AsyncClient], Awaitable[Suggestions]]) -> Completer:
    async def connect_and_fetch(invocation: Invocation) -> Suggestions:
        async with invocation.connect() as client:
            return await fetch(client)

    return _completer(connect_and_fetch)


@_client_completer
async def complete_job_ids(client: AsyncClient) -> Suggestions:
    """Suggest the newest jobs, with name and state."""
    page = await client.jobs(limit=MAX_SUGGESTIONS)
    return [(job.id, f"{job.state} {job.name}") for job in page.jobs]


@_client_completer
async def complete_maps(client: AsyncClient) -> Suggestions:
    """Suggest the newest maps, with the names of their functions."""
    return [(batch.id, batch.name) for batch in await client.batches(limit=MAX_SUGGESTIONS)]


@_client_completer
async def complete_schedules(client: AsyncClient) -> Suggestions:
    """Suggest the names of schedules, with their timing."""
    page = await client.schedules.list(limit=MAX_LIST_JOBS)
    return [(view.name, str(view.timing)) for view in page.schedules]


@_client_completer
async def complete_triggers(client: AsyncClient) -> Suggestions:
    """Suggest the names of triggers, with their webhook source."""
    return [(view.name, str(view.source)) for view in await client.triggers.list()]


@_client_completer
async def complete_queues(client: AsyncClient) -> Suggestions:
    return [(view.name, "") for view in await client.queues.list()]


@_client_completer
async def complete_job_names(client: AsyncClient) -> Suggestions:
    return [(name, "") for name in sorted({job.name for job in (await client.jobs()).jobs})]


@_client_completer
async def complete_paused_functions(client: AsyncClient) -> Suggestions:
    return [(view.name, "") for view in await client.functions.paused()]


@_client_completer
async def complete_limits(client: AsyncClient) -> Suggestions:
    return [(view.name, "") for view in await client.limits.list() if view.queue is None]


@_client_completer
async def complete_secrets(client: AsyncClient) -> Suggestions:
    return [(view.name, "") for view in await client.secrets.list()]


@_client_completer
async def complete_tokens(client: AsyncClient) -> Suggestions:
    return [(view.name, view.id) for view in await client.tokens() if view.revoked_at is None]


@_client_completer
async def complete_webhooks(client: AsyncClient) -> Suggestions:
    return [(view.name, "") for view in await client.webhooks.list()]


@_client_completer
async def complete_sandboxes(client: AsyncClient) -> Suggestions:
    """Suggest the sandboxes that have not ended, with their state."""
    live = [view for view in await client.sandboxes.list() if view.state is not SandboxState.ENDED]
    return [(view.name or view.id, str(view.state)) for view in live]


@_completer
async def complete_vm_ids(invocation: Invocation) -> Suggestions:
    """Suggest the VMs running on this host, with their jobs."""
    found = [item.vm for item in await find_vms(vm_directory(invocation))]
    return [(vm.id, f"{vm.state} {vm.job_id}".strip()) for vm in found]


def _make_invocation(ctx: CompletionContext) -> Invocation:
    """Return an invocation with the global options applied, since completion runs no callback that would do so."""
    invocation = Invocation()
    invocation.is_completing = True
    params = ctx.find_root().params
    options = {name: params.get(name) for name in GLOBAL_OPTIONS.values()}
    invocation.set_global_options(**options, verbose=False, quiet=False)
    return invocation
