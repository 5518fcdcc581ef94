"""AppBackend: each test's code is installed in an app that declares every function."""

import os
from pathlib import Path

import msgspec

from blixard.domain.requirements import Isolation
from blixard.domain.worker import AppOptions
from blixard.execution.backends.installed.backend import AppBackend

from .harness import BackendHarness, Capability
from .harness_process import HAS_CALLS
from .harness_sandbox import function_arguments, function_program


class InstallingBackend(AppBackend):
    """Puts the bundle's directory into the function's name, where ``installed_app`` finds it."""

    def __init__(self, settings):
        environment = os.environ | {
            "PYTHONPATH": str(Path(__file__).parent),
            "SUITE_HOME": str(settings.scratch.parent),
        }
        super().__init__(settings, AppOptions("installed_app:app", settings.slots), environment)
        self._installed = {}

    def submit(self, execution, observer):
        spec, replace = execution.spec, msgspec.structs.replace
        name = f"{execution.blobs.get(spec.payload.bundle, '')} {spec.payload.encoding} {spec.payload.function}"
        payload, needs = replace(spec.payload, function=name, bundle=None), replace(spec.requirements, app="suite")
        _, installed = self._installed.setdefault(id(spec), (spec, replace(spec, payload=payload, requirements=needs)))
        super().submit(replace(execution, spec=installed), observer)


CAPABILITIES = frozenset(
    {
        *(Capability.FUNCTIONS, Capability.CALLS, Capability.BULK, Capability.WARM, Capability.SHORT_JOBS),
        *(Capability.PROCESSES, Capability.PROCESSES_SEEN, Capability.FUNCTION_STREAMS_ORDERED),
        Capability.PROGRAM_TRACEBACK,
    }
)
DIFFERENCES = {
    "jobs use the application's directory, environment and limits": [
        *("test_nice.py", "stdin_is_empty_unless", "stdin_comes", "inputs_", "input_that_is_no_text", "where_granted"),
        "output_directory",
        *("more_memory_than_its_limit", "environment_arrive", "between_environments", "another_namespace_or_key"),
        "missing_file_beside_the_code",
    ],
    "jobs have no environment variables of their own": ["tick_and_attempt", "trace_context", "own_headers"],
    "there is no out/ directory to save a result in": ["is_no_json"],
    "state, threads and child processes outlive a job": [
        *("nothing_of_one_job_is_seen", "left_by_a_", "that_a_coroutine_leaves", "processes_that_are_left"),
        "leaves_in_the_background",
    ],
    "file descriptors 1 and 2 belong to the worker's log": [
        *("native_output", "job_that_wrote_it", "child_processes", "streams_by_name", "redirects"),
    ],
    "the app is imported before any job": ["error_while_importing", "missing_program_state"],
    "jobs get no signals": ["before_any_signal", "gets_the_signal"],
    "jobs are trusted, and a crash loses them": [
        *("meddles_with_our_channel", "nonsense_into_the_channel", "that_ends_its_process"),
    ],
}
HARNESSES = [
    BackendHarness(
        name="app",
        create=InstallingBackend,
        program=function_program,
        encode_arguments=function_arguments,
        isolation=Isolation.MINIMAL,
        spec={"grace": 0.1},
        differs=DIFFERENCES,
        capabilities=CAPABILITIES,
        lacks=dict.fromkeys(set(Capability) - CAPABILITIES, "jobs share the application's process") | HAS_CALLS,
    )
]
