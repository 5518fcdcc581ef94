"""Pydantic AI's own suite for workspaces, on its unchanged E2B backend. E2B's variables name the server."""

import pytest
from e2b import AsyncSandbox
from pydantic_ai.workspaces.conformance import WorkspaceBackendSuite
from pydantic_ai_harness.e2b_sandbox import E2BSandboxBackend


async def destroy(backend):
    await AsyncSandbox.kill(backend.ref.id)


class TestE2b(WorkspaceBackendSuite):
    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    async def backend(self):
        backend = E2BSandboxBackend()
        yield backend
        if backend.ref is not None:
            await destroy(backend)

    @pytest.fixture
    def fresh_backend(self):
        return E2BSandboxBackend

    @pytest.fixture
    def attach_backend(self):
        return lambda ref: E2BSandboxBackend(ref=ref)

    @pytest.fixture
    def destroy_environment(self):
        return destroy
