"""Builds a WASI 0.2 component that behaves like ``python -c SOURCE ARGUMENT...``, with componentize-py."""

import fcntl
import functools
import hashlib
import importlib.metadata
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.cache import CACHE

WORLD = """
package blixard:tests;

world python {
    import wasi:cli/exit@0.2.12;
    export wasi:cli/run@0.2.12;
}

package wasi:cli@0.2.12 {
    interface exit {
        exit: func(status: result);
        exit-with-code: func(status-code: u8);
    }
    interface run {
        run: func() -> result;
    }
}
"""
APP = """
import os, sys, traceback
from wit.exports.wasi.cli_v0_2 import run
from wit.imports.wasi.cli_v0_2.exit import exit_with_code

# The component is a snapshot of this process. It keeps its variables, and cannot import anything later.
import errno, json, select, shutil, stat, time
try:
    exec("1 / 0")
except ZeroDivisionError:
    traceback.format_exc()
os.environ.clear()


@run.guest
class Run:
    def run(self):
        sys.stdin = open(0, encoding="utf-8", closefd=False)
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)
        sys.stderr = open(2, "w", buffering=1, encoding="utf-8", closefd=False)
        source = sys.argv.pop(2)
        del sys.argv[0]
        names = {"__name__": "__main__"}
        code = 0
        try:
            exec(source, names)
        except SystemExit as error:
            code = error.code or 0
        except BaseException:
            traceback.print_exc()
            code = 1
        names.clear()  # closes the program's files
        sys.stdout.flush()
        sys.stderr.flush()
        exit_with_code(code)
"""


@functools.cache
def python_component():
    """Return the component's file. It is kept between runs, because a build takes 20 s."""
    inputs = repr((importlib.metadata.version("componentize-py"), WORLD, APP))
    path = CACHE / "python-component" / f"{hashlib.sha256(inputs.encode()).hexdigest()[:16]}.wasm"
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.with_name("lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            _build(path)
    return path


def _build(path):
    with tempfile.TemporaryDirectory(dir=path.parent) as name:
        Path(name, "python.wit").write_text(WORLD)
        Path(name, "app.py").write_text(APP)
        program = Path(sys.executable).with_name("componentize-py")
        options = ["--quiet", "--wit-path=python.wit", "--world=python"]
        subprocess.run([program, *options, "componentize", "app", "--output=python.wasm"], cwd=name, check=True)
        Path(name, "python.wasm").rename(path)
