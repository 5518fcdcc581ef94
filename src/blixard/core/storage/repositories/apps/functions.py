"""Deployed functions."""

from __future__ import annotations

import datetime as dt
from collections.abc import Sequence

import msgspec

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.spec import get_spec_blobs
from blixard.protocol.jobs.functions import FunctionDefinition, FunctionParameter, FunctionView


class FunctionRepository(Repository):
    async def replace(
        self, namespace: str, app: str, functions: Sequence[FunctionDefinition], *, now: int, max_count: int
    ) -> None:
        """Atomically replace an app's functions. Raises ``ConstraintFailed`` for a taken name or too many."""
        key: Params = {"namespace": namespace, "app": app}
        rows = [
            (each.spec.name, each.parameters, get_spec_blobs(each.spec) + [i.digest for i in each.job.inputs], each)
            for each in functions
        ]
        params: Params = {**key, "functions": encode(rows), "now": now, "max_count": max_count}
        await self._database.transaction([(self._sql["remove_functions"], key), (self._sql["add_functions"], params)])

    async def find(self, namespace: str, name: str) -> FunctionDefinition | None:
        rows = await self._database.read(self._sql["find_function"], {"namespace": namespace, "name": name})
        return msgspec.json.decode(as_text(rows[0][0]), type=FunctionDefinition) if rows else None

    async def list_all(self, namespace: str) -> list[FunctionView]:
        rows = await self._database.read(self._sql["list_functions"], {"namespace": namespace})
        return [
            FunctionView(
                name=as_text(name),
                app=as_text(app),
                parameters=msgspec.json.decode(as_text(parameters), type=list[FunctionParameter]),
                deployed_at=dt.datetime.fromtimestamp(as_int(at) / 1e6, dt.UTC),
            )
            for name, app, parameters, at in rows
        ]
