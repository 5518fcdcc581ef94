"""The cluster page: its nodes, its leader and its fault tolerance."""

from __future__ import annotations

from blixard.protocol import routes
from blixard.protocol.cluster import CreateJoinTokenRequest
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest


async def show(request: PageRequest) -> Response:
    cluster = await request.call(routes.CLUSTER)
    return request.render(
        "cluster.html",
        cluster=cluster,
        may_invite=request.can(routes.CREATE_JOIN_TOKEN) and cluster.is_cluster,
    )


async def create_join_token(request: PageRequest) -> Response:
    reply = await request.call(routes.CREATE_JOIN_TOKEN, CreateJoinTokenRequest())
    return request.show_secret(
        title="Join token",
        secret=reply.token,
        what="Run this on the new node within an hour:",
        command=f"blixard cluster join {reply.token}",
        back="cluster",
    )
