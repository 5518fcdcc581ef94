"""``deploy/compose.yaml``, started by Docker Compose on Podman's socket."""

from __future__ import annotations

import json
import os
import sys

from tests.counterparts.deploy.image import tool
from tests.counterparts.deploy.podman_rig import CONFIGURATION, ROOT, SECCOMP
from tests.support.manual import blocks, examples, matches
from tests.waiting import until

SOCKET = "/run/podman.sock"
URL = "http://127.0.0.1:3020"
OVERRIDE = """
services:
  tokens: {build: {context: "CONTEXT", dockerfile: Dockerfile}}
  server: {security_opt: !override [no-new-privileges, "unmask=/proc/*"]}
  worker: {security_opt: !override [no-new-privileges, "unmask=/proc/*"]}
"""
"""Podman 4.3 rejects Docker's form of the security options. The seccomp profile becomes its default instead."""


class ComposeStack:
    """A running stack. Clients reach it with ``host.run(..., env=stack.client)``."""

    def __init__(self, host, image):
        self.host = host
        (context := host.directory / "context").mkdir()
        # Compose's build has no packages.
        (context / "Dockerfile").write_text(f"FROM {image} AS standalone\nLABEL stack=test\n")
        (host.directory / "override.yaml").write_text(OVERRIDE.replace("CONTEXT", str(context)))
        configuration = host.directory / "service.conf"
        configuration.write_text(CONFIGURATION.replace("[engine]", f'seccomp_profile = "{SECCOMP}"\n[engine]'))
        host.start("podman", "system", "service", "-t0", f"unix://{SOCKET}", env={"CONTAINERS_CONF": configuration})
        until(lambda: host.run("test", "-S", SOCKET, check=False).returncode == 0, "Podman listens")
        self.compose("up", "--detach")
        token = self.compose("exec", "-T", "server", "cat", "/secrets/owner/token")
        self.client = {"BLIXARD_SERVER": URL, "BLIXARD_TOKEN": token}
        self.wait_until_ready()

    def compose(self, *arguments, **variables):
        files = ("-f", ROOT / "deploy/compose.yaml", "-f", "override.yaml")
        environment = {"DOCKER_HOST": f"unix://{SOCKET}", "DOCKER_CONFIG": self.host.directory, "DOCKER_BUILDKIT": "0"}
        return self.host.run(tool("docker-compose"), *files, *arguments, env=environment | variables).stdout.strip()

    def blixard(self, *arguments, **options):
        return self.host.run(sys.executable, "-m", "blixard", *arguments, env=self.client, **options).stdout.strip()

    def get(self, path):
        """Return the JSON response of an API path, or None on failure."""
        header = f"Authorization: Bearer {self.client['BLIXARD_TOKEN']}"
        result = self.host.run("curl", "-sfm5", "--noproxy", "*", "-H", header, f"{URL}/api/v1{path}", check=False)
        return None if result.returncode else json.loads(result.stdout)

    def wait_until_ready(self):
        until(lambda: self.get("/health/ready"), "the server is ready")

    def run_tutorial(self, programs):
        """Run the tutorial with the ``python`` and ``blixard`` in the directory ``programs``."""
        host = self.host
        environment = self.client | {"PATH": f"{programs}:{os.environ['PATH']}"}
        (host.directory / "exports").touch()
        for language, name, body in blocks(ROOT / "docs/tutorial.md"):
            if name:
                (host.directory / name).write_text(body)
            for example in examples(body) if language == "console" else ():
                if example.command != "blixard serve &":
                    script = f". ./exports\n{example.command}\ncode=$?; export -p >exports; exit $code"
                    result = host.run("bash", "-c", script, env=environment, check=False)
                    assert result.returncode == example.exit_code, (example, result.stderr)
                    assert not example.expected or matches(example.expected, result.stdout), (example, result.stdout)
