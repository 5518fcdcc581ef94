"""Workflow runs that a scripted worker stores through the API, without running any code."""

import functools
import json

from blixard.domain.job_io.workflow_call import child_id, map_identity
from blixard.domain.rules.batch import batch_id
from tests.dashboard.site import Site, Worker
from tests.waiting import until


def spec_of(function, module="nightly"):
    payload = {"kind": "function", "function": f"{module}:{function}"}
    return {"name": f"shop.{function}", "payload": payload, "retry": {"retries": 0}}


class Run:
    """A workflow whose first attempt has started."""

    def __init__(self, site: Site, worker: Worker, function="nightly", job=None):
        self.site, self.worker, self.calls = site, worker, 0
        self.id = job or site.submit(**spec_of(function), workflow=True, jobs=[{"arguments": [[], {}]}])[0]
        self.resume()

    def resume(self):
        (self.ref,) = until(lambda: self.worker.claim(1))
        assert self.ref[1] == self.id
        self.scope = self.call("workflow_begin", 0)["scope"]

    def call(self, kind, payload):
        self.calls += 1
        body = {"ref": self.ref, "number": self.calls, "kind": kind, "payload": payload}
        return self.site.ask("POST", f"/workers/{self.worker.session}/calls", body)["payload"]

    def submit(self, function, *args, after=(), results=None, **spec):
        """Submit a child and return its id. ``results`` maps jobs to their paths among the positional arguments."""
        results = results or {}
        job = {
            "id": f"{function} {json.dumps(args)}",
            "arguments": [args, {}],
            "after": [{"job": parent} for parent in (*after, *results)],
            "results": [{"job": parent, "path": [0, *path]} for parent, path in results.items()],
        }
        self.call("workflow_submit", {"calls": [{"spec": spec_of(function) | spec, "jobs": [job]}]})
        return child_id(self.scope, job["id"])

    def map(self, function, total, after=()):
        """Submit a map and return its id."""
        for first in range(0, total, 1000):
            edges = [{"job": parent} for parent in after]
            jobs = [{"arguments": [[index], {}], "after": edges} for index in range(first, min(first + 1000, total))]
            page = {"key": function, "total": total, "first_index": first}
            self.call("workflow_submit", {"calls": [{"spec": spec_of(function), "jobs": jobs}], "page": page})
        return batch_id(map_identity(self.scope, function), 1)

    def suspend(self):
        self.call("workflow_suspend", {})
        self.worker.end(self.ref, kind="suspended")

    def run_children(self, count, errors=None):
        """Finish the next jobs as they become due. ``errors`` maps the ids of those that fail to their errors."""
        while count:
            refs = until(functools.partial(self.worker.claim, min(count, 1000)))
            outcomes = [
                {"kind": "failed", "exit_code": 1, "error": error}
                if (error := (errors or {}).get(ref[1]))
                else {"kind": "completed", "exit_code": 0}
                for ref in refs
            ]
            self.worker.sync(finished=[{"ref": ref, "outcome": each} for ref, each in zip(refs, outcomes, strict=True)])
            count -= len(refs)

    def finish(self, **outcome):
        self.resume()
        self.worker.end(self.ref, **outcome)
