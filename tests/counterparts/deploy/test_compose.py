"""The image and the Compose file."""

import json
import sys
from pathlib import Path

from tests.counterparts.deploy.podman_rig import ROOT
from tests.support.manual import blocks
from tests.waiting import until

SERVER = "blixard-server-1"


def test_tutorial(stack):
    stack.run_tutorial(Path(sys.executable).parent)
    assert stack.blixard("run", "--", "sh", "-c", "test ! -e /secrets && pwd") == "/work"
    stack.blixard("sandbox", "create", "notes")
    assert stack.blixard("sandbox", "exec", "notes", "--", "pwd") == "/work"
    health_check = json.loads(stack.compose("config", "--format=json"))["services"]["server"]["healthcheck"]
    stack.host.podman("exec", SERVER, *health_check["test"][1:])


def test_workers_for_sandboxes_and_an_installed_app(stack):
    (project := stack.host.directory / "shop").mkdir()
    (source,) = (body for _, name, body in blocks(ROOT / "docs/how-to/installed-apps.md") if name == "shop.py")
    (project / "shop.py").write_text(source)
    (service,) = (body for _, _, body in blocks(ROOT / "docs/how-to/containers.md") if "extends:" in body)
    service = service.replace("/path/to/shop", str(project))
    (stack.host.directory / "app.yaml").write_text(service)
    token = stack.blixard("token", "create", "shop", "--scope=worker", "--scope=submit", "--scope=read")
    stack.compose("-f", "app.yaml", "up", "--detach", WORKER_SANDBOXES="2", SHOP_TOKEN=token)
    stack.wait_until_ready()  # Compose has recreated the server.
    program = "import shop; print(shop.quote.submit('tea').result(timeout=120))"
    assert stack.host.run(sys.executable, "-c", program, cwd=project, env=stack.client).stdout == "4\n"
    assert stack.host.podman("exec", "blixard-shop-1", "find", "/secrets", "-type", "f") == ""
    assert stack.blixard("run", "--", "pwd") == "/work"
    stack.blixard("sandbox", "create", "notes")
    stack.blixard("sandbox", "exec", "notes", "--", "touch", "kept")
    assert stack.get("/sandboxes/notes")["worker"]
    stack.compose("down", "--remove-orphans")
    stack.compose("up", "--detach", WORKER_SANDBOXES="2")
    stack.wait_until_ready()
    assert stack.blixard("run", "--", "pwd") == "/work"
    assert stack.blixard("sandbox", "exec", "notes", "--", "ls") == "kept"


def test_a_job_survives_a_long_restart_at_a_new_address(stack):
    job = stack.blixard("submit", "--", "sleep", "600")
    until(lambda: stack.get(f"/jobs/{job}")["state"] == "in_progress")
    before = stack.host.address(SERVER)
    stack.compose("rm", "--stop", "--force", "server")
    stack.host.run("sleep", "15")  # the outage, which is longer than the default lease
    stack.compose("up", "--detach", "--no-recreate", "server")
    stack.wait_until_ready()
    assert stack.host.address(SERVER) != before
    until(lambda: all("succeeded after" in stack.host.logs(f"blixard-worker-{number}") for number in (1, 2)))
    assert stack.blixard("run", "--", "echo", "hello") == "hello"
    assert [stack.get(f"/jobs/{job}")[key] for key in ("state", "attempt")] == ["in_progress", 1]


def test_the_image_has_no_default_token(host, image):
    result = host.run("podman", "run", "--network=none", image, check=False)
    assert (result.returncode, "server.declared_tokens" in result.stderr) == (2, True), result.stderr


def test_the_image_reaps_orphans_and_is_not_root(host, image):
    name = host.podman("run", "--detach", "--network=none", image, "serve", "--no-worker")
    until(lambda: "listening" in host.logs(name))
    assert host.podman("exec", name, "id", "-u") == "10001"
    orphan = host.podman("exec", name, "sh", "-c", "sleep 600 >/dev/null 2>&1 & echo $!")
    host.podman("exec", name, "kill", orphan)
    until(lambda: orphan not in host.podman("exec", name, "ls", "/proc").split(), "the orphan is reaped")
    host.podman("stop", "--time=100", name)
    assert host.podman("wait", name) == "0"


def test_a_key_on_a_read_only_secret_mount(host, image):
    host.run(
        "sh", "-ec", "mkdir -m755 /run/keys; head -c32 /dev/urandom | base64 >/run/keys/key; chmod 644 /run/keys/key"
    )
    for mode, is_accepted in (("ro", True), ("rw", False)):
        options = ("-i", "--network=none", f"--volume=/run/keys:/keys:{mode}", "-eBLIXARD_SECRETS__KEY_FILE=/keys/key")
        result = host.run("podman", "run", *options, image, "secret", "set", "NAME", stdin="a long value", check=False)
        assert result.returncode == 0 if is_accepted else "readable by other users" in result.stderr, result.stderr
