"""Wasm jobs in VMs. The host compiles modules portably for its architecture, and the guest runs them."""

from __future__ import annotations

import asyncio

import msgspec

from blixard.domain.payload import WasmPayload
from blixard.domain.requirements import Isolation
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.outcomes import AttemptRefused, lost_outcome
from blixard.execution.backends.sandbox.plan import CODE
from blixard.execution.backends.wasm.compilation import ModuleCompiler
from blixard.execution.backends.wasm.confinement import probe
from blixard.execution.backends.wasm.host import ZygoteHost, ZygoteLost
from blixard.execution.backends.wasm.messages import encode
from blixard.execution.backends.wasm.module_cache import CompiledModule, ModuleCache
from blixard.execution.backends.wasm.preparation import module_path, plan_call, prepare_sandbox
from blixard.execution.vm.agent_link import JobOrder
from blixard.execution.vm.backend.files import FileSource
from blixard.execution.vm.backend.plan import Grant, JobPlan, complete_plan

ARTEFACT = "artefact"
"""The artifact's name in the job's code directory. It needs no mount there, so a prestarted guest process can run it.
"""
ALL_OUTPUT = 1 << 40
"""Effectively unlimited, because the guest's agent limits the output and counts what it drops."""
RUNTIME_MEMORY_MB = 64
"""Extra memory for the Wasm runtime and its Python interpreter."""


class ModuleSource:
    """Plans Wasm jobs. The first job starts the compiler's zygote."""

    def __init__(self, settings: BackendSettings) -> None:
        self._settings = settings
        self._host: ZygoteHost | None = None
        self._cache: ModuleCache | None = None
        self._opening = asyncio.Lock()

    async def stop(self) -> None:
        """Stop all compilations. Safe to call at any time."""
        if self._cache is not None:
            await self._cache.stop()
        if self._host is not None:
            await self._host.stop()
        self._cache = self._host = None

    async def plan(self, execution: Execution, payload: WasmPayload) -> JobPlan:
        """Return the plan for running the module. Raises ``AttemptRefused``."""
        try:
            module = await self._compile(execution, payload)
            return await asyncio.to_thread(self._plan, execution, payload, module)
        except (ZygoteLost, OSError) as error:
            raise AttemptRefused(lost_outcome(str(error))) from error

    async def _compile(self, execution: Execution, payload: WasmPayload) -> CompiledModule:
        path = module_path(execution, payload)
        cache = await self._open()
        return cache.find(path) or await cache.get(path)

    async def _open(self) -> ModuleCache:
        async with self._opening:
            if self._cache is not None:
                return self._cache
            settings = self._settings
            fuel = settings.wasm_fuel is not None
            can_isolate = Isolation.STANDARD in (await asyncio.to_thread(probe)).isolations
            self._host = ZygoteHost(fuel=fuel, lock_fd=settings.lock_fd, portable=True)
            compiler = ModuleCompiler(self._host, can_isolate=lambda: can_isolate)
            private = settings.scratch / "microvm-wasm"
            cache = ModuleCache(
                settings.wasm_cache or private,
                compiler.compile,
                fuel=fuel,
                max_bytes=settings.wasm_cache_bytes,
                portable=True,
            )
            cache.open(private)
            self._cache = cache
            return cache

    def _plan(self, execution: Execution, payload: WasmPayload, module: CompiledModule) -> JobPlan:
        """Return the plan for a compiled module. Performs blocking I/O."""
        call = plan_call(execution, payload, module, self._settings)
        sandbox, preopens = prepare_sandbox(execution, self._settings)
        grants = [Grant(bind.source, bind.target, bind.writable) for bind in sandbox.binds]
        request = msgspec.structs.replace(
            call, artefact=f"{CODE}/{ARTEFACT}", preopens=preopens, max_output_bytes=ALL_OUTPUT
        )
        order = JobOrder(entry="wasm", max_output=execution.spec.max_output_bytes)
        artefact = FileSource(f"code/{ARTEFACT}", str(module.artefact))
        packet = encode(request)
        return complete_plan(execution, self._settings, order, [artefact], grants, packet, runtime_mb=RUNTIME_MEMORY_MB)
