"""Compiles the packages that sandboxes and the programs of ``tests/compat`` import.

uv installs no bytecode, and neither writes any, so each of their processes would compile the same modules again.
"""

import compileall
from importlib.util import find_spec

PACKAGES = ("asgiref", "blixard", "django", "django_tasks", "pip", "rich", "sqlalchemy", "sqlparse", "wasmtime")

if __name__ == "__main__":
    for package in PACKAGES:
        for directory in find_spec(package).submodule_search_locations:
            compileall.compile_dir(directory, quiet=1)
