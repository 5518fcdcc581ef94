"""The app of ``harness_app``."""

import os
import sys
import types

import blixard
from blixard.execution.backends.executor.calls import find_function

app = blixard.App("suite", installed=True)
os.chdir(os.environ["SUITE_HOME"])
sys.modules["__main__"] = types.ModuleType("__main__")  # Programs run in it.


def install(name):
    directory, encoding, function = name.split(" ")
    if sys.path[0] != directory:
        sys.path.insert(0, directory)
        for module in ("jobs", "program"):
            sys.modules.pop(module, None)
    return app.job(encoding=None if encoding == "json" else encoding)(find_function(function))  # As in a spec.


app.installation.resolvers.append(install)
