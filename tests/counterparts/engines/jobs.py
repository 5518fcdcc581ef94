"""Runs jobs on a server in the guest, mostly with curl, because the CLI starts slowly under emulation."""

import json
import secrets
import shlex

FOUR_PROCESSES = "for i in 1 2 3 4; do dd if=/dev/zero bs=30M count=1 | sleep 5 & done; wait"
"""Each process fits in ``MEMORY_MB``, but together they do not."""
MEMORY_MB = 64


class Jobs:
    def __init__(self, guest, url, token):
        self.guest = guest
        self.exports = f"export BLIXARD_SERVER={url} BLIXARD_TOKEN={token}"
        self._curl = f"curl -sS --fail-with-body -H 'Authorization: Bearer {token}' {url}/api/v1"

    def wait_for_server(self):
        self.guest.wait_until(f"{self._curl}/health/ready")

    def post(self, path, body):
        return self.guest.run(f"{self._curl}{path} --json {shlex.quote(json.dumps(body))}")

    def get(self, job):
        return json.loads(self.guest.run(f"{self._curl}/jobs/{job}"))

    def submit(self, script, queue="default", memory_mb=MEMORY_MB):
        job = secrets.token_hex(4)
        payload = {"kind": "command", "argv": ["sh", "-exc", script]}
        spec = {"name": "test", "queue": queue, "requirements": {"memory_mb": memory_mb}, "payload": payload}
        self.post("/jobs", {"jobs": [{"id": job}], "spec": spec})
        return job

    def start(self, script, queue="default"):
        job = self.submit(script, queue)
        self.guest.wait_until(f"{self._curl}/jobs/{job} | grep -q in_progress")
        return job

    def finish(self, job):
        """Wait for a job, and return it."""
        self.post("/jobs/wait", {"ids": [job], "wait": 30})
        print(self.guest.run(f"{self._curl}/jobs/{job}/logs"))
        return self.get(job)

    def check_completes(self, job):
        found = self.finish(job)
        assert (found["state"], found["attempt"]) == ("completed", 1), found

    def check_sandbox(self, profile, queue="default"):
        """Check that a job runs under an AppArmor profile, without the container's tokens and network."""
        script = f"""
            test $PWD = /work
            test -d /sys/fs/cgroup
            test ! -e /secrets
            test ! -e /run/tokens
            test $(grep -c : /proc/net/dev) = 1
            grep -F '{profile}' /proc/self/attr/current
        """
        for memory_mb in (None, MEMORY_MB):  # Only a job with its own limit gets its own /sys.
            self.check_completes(self.submit(script, queue, memory_mb))

    def check_memory_limit(self, queue="default"):
        """Check that a job whose processes together exceed its limit fails, and that its worker's other job runs on."""
        neighbor = self.start("sleep 3600", queue)
        failed = self.finish(self.submit(FOUR_PROCESSES, queue))
        self.check_completes(self.submit("true", queue))
        running = self.get(neighbor)
        self.guest.run(f"{self._curl}/jobs/{neighbor}/cancel -X POST")
        assert (failed["state"], failed["error"]["type"]) == ("failed", "MemoryLimit"), failed
        assert (running["state"], running["attempt"]) == ("in_progress", 1), running
