"""Stream a page of large results, so that the server holds only one slice of it in memory."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from blixard.core.operations.jobs import batch_results, iter_result_slices, wait_for_results
from blixard.core.services.jobs.job_queries import PartialResults
from blixard.protocol import routes
from blixard.server.api.http.response import Response
from blixard.server.api.operation import Endpoint, HttpCall


async def send_results(call: HttpCall[None]) -> routes.BatchResults | Response:
    first = await wait_for_results(call)
    if isinstance(first, PartialResults):
        return Response(content_type=routes.JSON, chunks=_encode_page(iter_result_slices(call, first)))
    return first


async def _encode_page(slices: AsyncIterator[routes.BatchResults]) -> AsyncIterator[bytes]:
    """Yield the JSON of one ``BatchResults`` with the results of all slices, of which there is at least one."""
    yield b'{"results":['
    separator = b""
    async for part in slices:
        for result in part.results:
            yield separator + msgspec.json.encode(result)
            separator = b","
    yield b'],"position":%d,"done":%b}' % (part.position, msgspec.json.encode(part.done))


class _ResultsEndpoint(Endpoint[None, routes.BatchResults]):
    async def call(self, call: HttpCall[None]) -> routes.BatchResults | Response:
        """Serve the dashboard, which needs the page itself instead of its JSON."""
        return await Endpoint(self.route, batch_results).call(call)


ENDPOINTS = (_ResultsEndpoint(routes.BATCH_RESULTS, send_results),)
