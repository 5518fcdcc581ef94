"""A local directory that stands in for a sandbox's files."""

import contextlib
import shutil
import subprocess

import msgspec

from blixard.errors import InvalidRequest
from blixard.sandboxes.agent import files, messages
from blixard.server.mcp.copying.copy_in import copy_in
from blixard.server.mcp.copying.copy_out import copy_out
from blixard.server.mcp.copying.record_store import RecordStore
from blixard.server.mcp.messages import ToolCall
from blixard.server.mcp.sandbox_files import SandboxFiles


def put(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def read_tree(root):
    return {path.relative_to(root).as_posix(): path.read_text() for path in root.rglob("*") if path.is_file()}


class LocalFiles(SandboxFiles):
    def __init__(self, root):
        super().__init__(None, "box_1", ToolCall(lambda _: None, 0.0))
        self.root = root
        root.mkdir(parents=True)

    def read(self, path):
        try:
            return (self.root / path).read_bytes()
        except OSError as error:
            raise InvalidRequest(str(error)) from None

    def write(self, path, data):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_bytes(data)

    write_despite_cancel = write

    def write_batch(self, batch):
        for path, data in batch.items():
            self.write(path, data)

    def remove(self, path):
        if self.is_directory(path):
            shutil.rmtree(self.root / path)
        (self.root / path).unlink(missing_ok=True)

    def read_with_mode(self, path):
        return self.read(path), (self.root / path).stat().st_mode & 0o777

    def find_directory(self, path):
        return (True, (self.root / path).stat().st_mode & 0o777) if (self.root / path).is_dir() else (False, None)

    def read_directory(self, path):
        try:
            return iter(files.list_directory(messages.ListDirectory(0, str(self.root / path))))
        except OSError as error:
            raise InvalidRequest(str(error)) from None

    def arrange(self, request):
        with contextlib.chdir(self.root):
            files.arrange(messages.ArrangeFiles(0, **msgspec.structs.asdict(request)))

    def run_script(self, script):
        done = subprocess.run(["/bin/sh"], input=script, cwd=self.root, capture_output=True, text=True, check=False)
        return (done.stderr or "failed") if done.returncode else ""


class Project:
    """The directory ``app`` on both sides. Each copy loads the record anew, as after a restart."""

    def __init__(self, root):
        self.root = root
        self.files = LocalFiles(root / "sandbox")
        self.host = root / "app"
        self.box = root / "sandbox/app"
        self.data_dir = root / "data"
        self.host.mkdir()

    def copy_in(self, name="", to="app", exclude=()):
        return copy_in(self.files, RecordStore(self.data_dir), self.host / name, to, exclude)

    def copy_out(self, source="app", name="", exclude=()):
        return copy_out(self.files, RecordStore(self.data_dir), source, self.host / name, exclude)

    def checkpoint(self):
        shutil.rmtree(self.root / "checkpoint", ignore_errors=True)
        shutil.copytree(self.files.root, self.root / "checkpoint")

    def roll_back(self):
        shutil.rmtree(self.files.root)
        shutil.copytree(self.root / "checkpoint", self.files.root)
