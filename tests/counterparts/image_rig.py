"""A server and a package index for jobs with images."""

import json
import os
import tempfile
from pathlib import Path

import msgspec

from blixard import Client, open_client
from blixard.client.lock_files import load_image
from blixard.config.settings import ImageSettings
from blixard.domain.job import NewJob
from blixard.domain.payload import FunctionPayload, ScriptPayload
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings
from blixard.execution.bundling.archive import pack
from blixard.execution.images.cache import ImageCache
from blixard.execution.images.contract import ImageRequest
from tests.integration.serve_rig import running
from tests.support.microvm import vm_settings
from tests.waiting import PATIENCE

UID = 4321 if os.geteuid() == 0 else None
CODE = """
import importlib.util, multiprocessing, os, subprocess, sys, sysconfig
import blixard
MARK = os.urandom(8).hex()

def evaluate(expression):
    return eval(expression, {"load": importlib.import_module, **globals()})

def version():
    import greeting
    return greeting.VERSION

def describe():
    blixard.current_job().progress(1, 2)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        spawned = pool.apply(version)
    return {
        "versions": [version(), spawned, subprocess.check_output(["greet"], text=True).strip()],
        "visible": [name for name in ("pytest", "typing_extensions", "_distutils_hack")
                    if importlib.util.find_spec(name)],
        "prefixes": [sys.prefix, sys.executable[:-11], sysconfig.get_path("data")],
        "writable": os.access(sysconfig.get_path("purelib"), os.W_OK),
        "has_bytecode": os.path.exists(sys.modules["greeting"].__spec__.cached),
        "executed": sys.orig_argv[0] == sys.executable,
    }

if __name__ == "__main__":
    print(evaluate(sys.argv[1]))
"""


class Site:
    """A server with its worker."""

    def __init__(self, client, data):
        self.client, self.data = client, data
        self.bundle = client.put_blob(pack({"job.py": CODE.encode()}))

    def submit(self, image, payload, arguments, **options):
        spec = JobSpec(name="test", payload=payload, image=image, **options)
        return self.client.submit(spec, NewJob(arguments=msgspec.Raw(json.dumps(arguments).encode())))

    def call(self, image, function, *arguments, **options):
        payload = FunctionPayload(function=f"job:{function}", bundle=self.bundle)
        return self.submit(image, payload, [arguments, {}], **options)

    def script(self, image, expression):
        return self.submit(image, ScriptPayload(path="job.py", bundle=self.bundle), [expression])

    def result(self, job):
        ended = self.client.result(job, timeout=PATIENCE)
        assert ended.error is None, (ended.error, self.output(job))
        return None if ended.result is None else json.loads(bytes(ended.result))

    def error(self, job):
        ended = self.client.result(job, timeout=PATIENCE)
        assert (ended.error.type, ended.attempt) == ("ImageBuildFailed", 1)
        return f"{ended.error.message} {ended.error.hint}"

    def output(self, job):
        self.client.result(job, timeout=PATIENCE)
        return b"".join(entry.data for entry in self.client.logs(job).entries).decode()

    def evaluate(self, image, expression, **options):
        return self.result(self.call(image, "evaluate", expression, **options))


def start_site(index, uid, *, has_vms=False, **settings):
    with tempfile.TemporaryDirectory() as name:
        data = Path(name)
        if uid is not None:
            os.chown(data, uid, uid)
        vm = vm_settings(data / "vm", uid) | {"default_memory": 512 << 20} if has_vms else {"skip": True}
        others = {"images": {"index": index, **settings}, "vm": vm, "worker": {"slots": 1}}
        with (
            running(data, worker=True, others=others, uid=uid) as server,
            Client(lambda: open_client(server=server.url)) as client,
        ):
            yield Site(client, data)
            server.process.terminate()
            server.end()


async def resolve_image(directory, index, image, **options):
    """Build an image in ``directory`` without a server, and return its pins."""
    image, blob = load_image(image)
    (directory / "blob").write_bytes(blob or b"")
    (directory / "scratch").mkdir(exist_ok=True)
    request = ImageRequest(namespace="default", image=image, lock=directory / "blob", **options)
    images = ImageCache(
        directory / "images", ImageSettings(index=index), BackendSettings(scratch=directory / "scratch")
    )
    try:
        return await images.resolve(request, lambda *_: None)
    finally:
        await images.close()
