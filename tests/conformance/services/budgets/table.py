"""The heaviest legal input of each operation of the API, or why it has none."""

from typing import NamedTuple

from tests.conformance.services.budgets import loads, sandbox_loads, topic_loads
from tests.conformance.services.budgets.loads import claim, examples, held_keys, itself, maintain, on, report
from tests.conformance.services.worker import failed
from tests.support.wakeups import Subject


class Entry(NamedTuple):
    """SQLite's steps grow linearly in all loads. Two kinds are also run with large arguments and results."""

    heaviest: str
    linear: tuple = ()
    """Loads that are atomic, or that carry no arguments or results."""
    sliced: tuple = ()
    """Loads whose reads and commits stay within the budget. The reply keeps its length."""
    bounded: tuple = ()
    """Loads whose reply stays within the budget too."""
    in_memory: tuple = ()
    """Loads that run no statement. Python's calls grow linearly instead."""
    on_fleet: tuple = ()
    """Loads that need workers with sandboxes."""


def each(names, heaviest, *linear):
    return dict.fromkeys(names.split(), Entry(heaviest, linear))


def everything(action, **fields):
    return {"action": action, "everything": True, **fields}


TABLE = {
    "submit": Entry(
        "1,000 jobs in 16 MiB, with 20,000 dependencies or with unique keys that are held",
        linear=(
            itself(loads.pending_map),
            itself(loads.long_chain),
            itself(loads.long_sequence),
            itself(loads.many_parents),
            itself(loads.many_dependents),
            held_keys("replace"),
            held_keys("return"),
        ),
        bounded=(loads.repeated_submission,),
    ),
    "submit_graph": Entry(
        "5,000 jobs in 4 MiB, each with its own spec",
        (itself(loads.queues), itself(loads.limit_keys), loads.strict_limit),
    ),
    "sync": Entry(
        "claims 1,000 jobs with 1 MiB of arguments and 4 MiB of results each, and reports 1,000",
        linear=(
            claim(loads.limit_keys),
            claim(loads.share_keys),
            claim(loads.queues),
            claim(loads.one_limit_key),
            loads.starts,
            loads.abandoned_leases,
            report(loads.pending_map),
            report(loads.many_parents),
            report(loads.many_sequences),
            report(loads.pending, failed()),
        ),
        bounded=(
            claim(loads.pending),
            claim(loads.shares),
            claim(loads.large_specs),
            claim(loads.takers_of_a_job),
            claim(loads.takers_of_a_map),
            report(loads.many_dependents),
        ),
    ),
    "goodbye": Entry("a lease for each slot", bounded=(loads.held_leases,)),
    "worker_call": Entry(
        "1.25 MiB from a job with 25,000 steps or 200,000 values", (itself(loads.many_steps), itself(loads.many_values))
    ),
    "worker_logs": Entry("16 MiB from all attempts of a worker", (loads.output_of_many,)),
    "worker_streams": Entry("10,000 values from all attempts of a worker", (loads.values_of_many,)),
    "worker_artifacts": Entry("1,000 files", (loads.many_files,)),
    "wait": Entry("1,000 results of 64 KiB", sliced=(loads.finished_ids,)),
    "batch_results": Entry("1,000 results of 64 KiB", sliced=(on(loads.finished_map),)),
    "open_batch": Entry("reopens 10 million jobs", bounded=(loads.resumed_map,)),
    "cancel_batch": Entry("10 million jobs", bounded=(on(loads.pending_map),)),
    "batches": Entry("1,000 batches", (on(loads.maps, limit=1000),)),
    "jobs": Entry(
        "lists or searches 1,000 jobs with 1 MiB of arguments",
        bounded=(
            on(loads.pending, limit=1000),
            on(loads.large_specs, limit=1000),
            on(loads.failures, contains="x", limit=1000),
        ),
    ),
    "bulk": Entry(
        "1,000 jobs, and 50,000 that they depend on",
        linear=(
            on(loads.cancelled_chain, everything("retry", where={"states": ["cancelled"]})),
            on(loads.cancelled_sequence, everything("retry", where={"states": ["cancelled"]})),
            on(loads.long_sequence, everything("cancel")),
            on(loads.many_children, everything("cancel")),
        ),
        bounded=(on(loads.pending, everything("cancel")), on(loads.failures, everything("retry"))),
    ),
    "manage_jobs": Entry(
        "1,000 jobs",
        linear=(
            on(loads.cancelled_children, everything("delete")),
            on(loads.cancelled_chain, everything("delete")),
            on(loads.queues, everything("move", to_queue="other")),
        ),
        bounded=(on(loads.pending, everything("move", to_queue="other")), on(loads.failures, everything("delete"))),
    ),
    "remove_jobs": Entry("1,000 jobs, with all their descendants", (loads.finished_ids,), bounded=(loads.family_ids,)),
    "remove_namespace": Entry("1,000 jobs per call", bounded=(on(loads.full_namespace, cancel=True),)),
    "prune": Entry("all finished jobs", bounded=(on(loads.past_retention, {}),)),
    "plan_prune": Entry("all finished jobs", (on(loads.past_retention),)),
    "cancel": Entry(
        "any number of dependents and descendants", bounded=(on(loads.many_dependents), on(loads.many_children))
    ),
    "retry": Entry("50,000 descendants", (on(loads.cancelled_workflow),)),
    "retry_with_code": Entry(
        "a pipeline of 50,000 jobs", (on(loads.cancelled_chain, {}), on(loads.cancelled_children, {}))
    ),
    "job": Entry(
        "1,000 dependencies, 10,000 attempts and 25,000 steps",
        (on(loads.many_parents), on(loads.many_attempts), on(loads.many_steps)),
    ),
    "events": Entry("1,000 events", (on(loads.many_attempts),)),
    "steps": Entry("1,000 steps, without their values", bounded=(on(loads.many_steps),)),
    "stream": Entry("2,000 values or 1 MiB", (on(loads.many_values),)),
    "published": Entry("100 values of 64 KiB", (on(loads.many_published_values),)),
    "signal": Entry("64 KiB to a job with 1,000 signals", (loads.many_signals,)),
    "tree": Entry(
        "10,000 related jobs", (on(loads.many_children), on(loads.many_dependents)), bounded=(on(loads.long_chain),)
    ),
    "why": Entry("1,000 dependencies, and 10,000 jobs ahead", (on(loads.many_parents), on(loads.long_sequence))),
    "event_stream": Entry("all retained events, in pages", bounded=(loads.many_events,)),
    "pause_function": Entry("20,000 jobs per call", bounded=(on(loads.pending, {"name": "noop"}),)),
    "resume_function": Entry("20,000 jobs per call", bounded=(on(loads.paused_function, {"name": "noop"}),)),
    "deploy": Entry("1,000 functions", (loads.redeployment,)),
    "backfill_schedule": Entry("1,000 ticks", (loads.many_ticks,)),
    "missing_blobs": Entry("1,000 digests", (loads.many_digests,)),
    "read_blobs": Entry("1,000 digests", (loads.many_digests,)),
    "schedules": Entry("1,000 schedules", (on(examples("put_schedule", "schedule"), limit=1000),)),
    "triggers": Entry("1,000 triggers", (on(examples("put_trigger", "trigger")),)),
    "limits": Entry("1,000 limits with 100,000 keys", (on(examples("set_limit", "limit")), on(loads.limit_keys))),
    "workers": Entry("all live sessions", (on(loads.workers),)),
    "namespaces": Entry("1,000 namespaces", (on(examples("add_namespace", "name")),)),
    **each("secrets rekey_secrets", "1,000 secrets per namespace", on(examples("set_secret", "secret"))),
    **each(
        "queues stats demand troubles workload",
        "100,000 placement classes",
        on(loads.queues),
        on(loads.limit_keys),
    ),
    **each("history job_problems", "the events and failures since the last pass", on(loads.failures)),
    **each("metrics app_backlog", "100,000 placement classes, read from their counters"),
    "set_limit": Entry(
        "a rule for 100,000 keys",
        (
            on(loads.limit_in_use, {"rate": "1/s"}),
            on(loads.one_limit_key, {"concurrency": 1, "when_over": "drop_newest"}),
        ),
    ),
    "remove_limit": Entry("a rule for 100,000 keys", (on(loads.limit_in_use),)),
    **each("set_queue_limit remove_queue_limit", "that of a named limit, whose statements they share"),
    **each("submit_function deliver rerun run_schedule recipe", "one job with 1 MiB of arguments, or a blob"),
    **each("put_blob get_blob", "1 GiB, streamed outside the database"),
    **each("put_blobs", "1,000 blobs or 1 MiB outside the database, and a row for each"),
    **each("logs input", "one page of a file outside the database"),
    "publish_messages": Entry("4 MiB, for any number of readers", in_memory=(topic_loads.many_readers,)),
    "read_topic": Entry("a topic of 16 MiB", in_memory=(topic_loads.many_messages,)),
    "sandboxes": Entry("1,000 sandboxes", on_fleet=(sandbox_loads.many_sandboxes,)),
    **{
        f"{action}_sandbox": Entry("one of 1,000 sandboxes", on_fleet=(sandbox_loads.many_sandboxes,))
        for action in ("create", "end", "extend", "fork", "pause", "resume")
    },
    **each(
        "apps artifacts audit functions images members paused_functions people task_jobs tokens "
        "trigger_deliveries webhook_deliveries webhooks quotas",
        "a list of short records, whose number is limited",
    ),
    **each(
        "run_cell contexts end_context read_sandbox_file write_sandbox_file remove_sandbox_file sandbox_files "
        "start_program programs program_output give_input signal_program resize_terminal "
        "arrange_sandbox_files snapshot_sandbox link_sandbox_port connect_sandbox_port worker_link",
        "none: the server relays it to the sandbox's host",
    ),
    **each(
        "batch head_blob sandbox put_image image remove_image set_member remove_member set_person add_namespace "
        "set_namespace set_quota report_outbox ignore_problem pause_queue resume_queue put_schedule schedule "
        "remove_schedule pause_schedule resume_schedule set_secret remove_secret begin_sign_in sign_in_state sign_out "
        "create_sign_in_link "
        "create_token revoke_token put_trigger trigger remove_trigger pause_trigger resume_trigger rotate_trigger "
        "add_webhook remove_webhook resume_webhook test_webhook register cordon_worker drain_worker uncordon_worker",
        "none: it names one record of limited size",
    ),
    **each(
        "cluster greeting join_cluster remove_node create_join_token server_features live ready whoami "
        "resume_store take_over_store",
        "none: it concerns the server, or at most nine nodes",
    ),
}
WAITS = {
    "wait": Subject.for_jobs,
    "batch_results": Subject.for_batch,
    "logs": Subject.for_log_of_pending_job,
    "stream": Subject.for_stream_value,
    "published": Subject.for_published_value,
    "event_stream": Subject.for_events_of_job,
    "sync": Subject.for_claim,
    "worker_call": Subject.for_child,
}
"""For each operation that waits for a change in the store, a call that waits."""
OTHER_WAITS = {"input", "read_topic", "run_cell", "start_program", "program_output"}
"""These wait for a file, a topic or a sandbox's host."""
MAINTENANCE = Entry(
    "any number of jobs, and 10,000 schedules per namespace, that are due at once",
    linear=(maintain(loads.due_schedules),),
    bounded=(maintain(loads.delayed), maintain(loads.overdue)),
)
