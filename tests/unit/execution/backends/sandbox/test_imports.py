"""Which libraries are loaded before a job starts: only those that it would import first, in the same order."""

import os
import random

import pytest

from blixard.domain.grants import Grants
from blixard.domain.lease import AttemptRef
from blixard.domain.payload import FunctionPayload
from blixard.domain.spec import JobSpec
from blixard.domain.values.encodings import write_value
from blixard.execution.backends.contract import Execution
from blixard.execution.backends.sandbox import leading_imports
from blixard.execution.backends.sandbox.imports import find_preload_libraries, is_worth_awaiting
from blixard.execution.backends.sandbox.leading_imports import MAX_LOOKUPS, MAX_SOURCE_BYTES, find_leading_imports


def find(directory, files, entry="jobs:job"):
    for name, text in ({"jobs.py": files} if isinstance(files, str) else files).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, newline="")
    return find_leading_imports(str(directory), entry)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("", ()),
        ("import pandas\r\nimport os, numpy as np\r\n", ("pandas", "numpy")),
        ("text = 'import pandas'  # import numpy\n", ()),
        ("from hypothesis import (given,\n  strategies as st)", ("hypothesis", "hypothesis:strategies")),
        ("import numpy, no_such_library, pandas", ("numpy",)),
        ("import pytest.__main__", ()),
        ("import json, blixard, msgspec\nfrom blixard import App", ()),
        ("def job():\n    'Docstring.'\n    from numpy.linalg import norm", ("numpy.linalg",)),
        ("def job(x):\n    import numpy\n    x()\n    import pandas", ("numpy",)),
        ("def job(): pass\ndef other():\n    import numpy", ()),
        ("def job():\n    import numpy\njob = 1", ()),
        ("import os\ndef job(os):\n    os.getenv('A')\n    import numpy", ()),
        ("try:\n    import numpy\nexcept ImportError:\n    numpy = None\nimport pandas", ("numpy", "pandas")),
        ("from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    import pandas\nimport numpy", ("numpy",)),
        ("if __name__ == '__main__':\n    main()\nimport numpy", ("numpy",)),
        ("import matplotlib as m\nm.use('Agg')\nimport matplotlib.pyplot", ("matplotlib", "matplotlib.pyplot")),
        ("import matplotlib\nmatplotlib.use('TkAgg')\nimport matplotlib.pyplot", ("matplotlib",)),
        ("import numpy\ndef (", ()),
        ("import numpy\n#" + "x" * MAX_SOURCE_BYTES, ()),
        ("import numpy\nx = " + "(" * 5000 + ")" * 5000, ()),
    ],
    ids=lambda value: str(value)[:60],
)
def test_the_first_imports_are_found_in_order(tmp_path, text, found):
    assert find(tmp_path, text) == found


@pytest.mark.parametrize(
    "code",
    [
        "import os\nx = int(os.environ.get('A', '1')) + len(os.environ['B'])",
        "import sys\nWAS_LOADED, y = 'numpy' in sys.modules, 2",
        "import logging\nlog = logging.getLogger(__name__)",
        "from pathlib import Path\nHERE: Path = Path(__file__).resolve().parent",
        "import blixard\napp = blixard.App('a')\n@app.job(retries=3)\ndef f(x: int = 1) -> int: return g()",
        "import dataclasses\n@dataclasses.dataclass(frozen=True)\nclass A(Exception):\n    x: int = 0",
        "import sys\nif sys.version_info > (3,):\n    import tomllib\nelse:\n    tomllib = None",
    ],
)
def test_code_without_side_effects_does_not_end_the_search(tmp_path, code):
    assert find(tmp_path, f"{code}\nimport numpy") == ("numpy",)


@pytest.mark.parametrize(
    "code",
    [
        "import os\nos.environ['OMP_NUM_THREADS'] = '1'",
        "import os\nos.environ.setdefault('MKL_NUM_THREADS', '1')",
        "import os\nos.environ |= {}",
        "from os import environ as e\ndel e['HOME']",
        "import os\nx = [os.putenv(name, '1') for name in 'AB']",
        "import sys\nsys.path.insert(0, 'own')",
        "import sys\nsys.modules['numpy'] = None",
        "import warnings\nwarnings.simplefilter('error')",
        "import random\nrandom.seed(1)",
        "import hypothesis\nhypothesis.patch_all()",
        "def setup(): pass\nsetup()",
        "def int(): pass\nint()",
        "def wrap(f): pass\n@wrap\ndef g(): pass",
        "def g(x=setup()): pass",
        "class A:\n    setup()",
        "class A: pass\nclass B(A): pass",
        "import os\nif os.environ['HOME'] == '/':\n    import pandas",
        "try:\n    x = 1\nexcept KeyError:\n    setup()",
        "from os import *",
        "for name in (): pass",
    ],
)
def test_nothing_is_preloaded_ahead_of_code_that_may_affect_it(tmp_path, code):
    assert "numpy" not in find(tmp_path, f"{code}\nimport numpy")


def test_the_search_follows_the_job_s_own_modules(tmp_path):
    files = {
        "shop/__init__.py": "import pytest",
        "shop/app.py": "import blixard, hypothesis, shop.jobs\napp = blixard.App('shop')",
        "shop/jobs.py": "from .app import app\nfrom . import db\n@app.job\ndef job(): import numpy, settings, rich",
        "shop/db.py": "import pandas, space.deep.module",
        "space/deep/module.py": "import psutil",
        "settings.py": "setup()",
        "unused.py": "import click",
    }
    assert find(tmp_path, files, "shop.jobs:job") == ("pytest", "hypothesis", "pandas", "psutil", "numpy")


def test_a_script_runs_as_main_and_its_modules_hide_libraries(tmp_path):
    files = {"run.py": "import pandas\nif __name__ == '__main__':\n    import numpy", "pandas.py": ""}
    assert find(tmp_path, files, "run.py") == ("numpy",)


def test_links_and_pipes_are_not_read(tmp_path):
    (tmp_path / "target").write_text("import numpy\n")
    (tmp_path / "link.py").symlink_to(tmp_path / "target")
    os.mkfifo(tmp_path / "pipe.py")
    assert [find_leading_imports(str(tmp_path), name) for name in ("link.py", "pipe.py", "link:job")] == [()] * 3


def test_the_number_of_lookups_is_limited(tmp_path, monkeypatch):
    names = []
    find_spec = leading_imports.PathFinder.find_spec
    finder = type("Finder", (), {"find_spec": lambda name, path: names.append(name) or find_spec(name, path)})
    monkeypatch.setattr(leading_imports, "PathFinder", finder)
    find(tmp_path, "".join(f"from numpy import name{number}\n" for number in range(3 * MAX_LOOKUPS)))
    assert MAX_LOOKUPS // 2 < len(names) <= MAX_LOOKUPS + 2


def test_any_source_is_searched_without_an_error(tmp_path):
    pieces = [
        *("import jobs", "import a.b", "from . import a", "from ... import x", "from .b import *", "from a import b"),
        *(
            "import numpy",
            "from numpy import é",
            "x = y = z",
            "if x: import a",
            "class x(x): import a.b",
            "\0",
            "é.é()",
        ),
        *("def job(): import a.b", "try: import a\nexcept x: from jobs import job", "(x, [y]) = 1", "import a.b.c.d"),
    ]
    generator = random.Random(1)
    for number in range(200):
        names = ("jobs.py", "a/__init__.py", "a/b.py")
        files = {name: "\n".join(generator.choices(pieces, k=3)) for name in names}
        entry = generator.choice(["jobs:job", "a.b:job", "jobs.py", "a:job", "os:getpid", ":", "numpy.x:y"])
        assert set(find(tmp_path / str(number), files, entry)) <= {"numpy"}


def libraries(directory, *, function="jobs:job", arguments=b"[[],{}]", is_first=False, **options):
    (directory / "jobs.py").write_text("import numpy.linalg, matplotlib, hypothesis, pandas")
    spec = JobSpec(name="test", payload=FunctionPayload(function=function, bundle="code"), **options)
    execution = Execution(ref=AttemptRef("default", "job", 1), spec=spec, arguments=arguments, blobs={})
    return find_preload_libraries(execution, str(directory), is_first=is_first)


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({}, 4),
        ({"grants": Grants(read=(__file__,))}, 2),
        ({"is_first": True}, 1),
        ({"environment": {"TOKEN": "secret"}}, 1),
        ({"environment": {"OMP_NUM_THREADS": "1"}}, 0),
        ({"environment": {"PYTHONHASHSEED": "1"}}, 0),
    ],
)
def test_files_and_variables_of_the_job_shorten_the_list(tmp_path, options, count):
    assert libraries(tmp_path, **options) == ("numpy", "matplotlib", "hypothesis", "pandas")[:count]


@pytest.mark.parametrize(
    ("last", "waits"), [("sklearn.ensemble:RandomForestClassifier", True), ("torch.nn", False), ("hypothesis", False)]
)
def test_a_job_waits_only_for_libraries_that_are_known_to_load_quickly(last, waits):
    assert is_worth_awaiting(("numpy", last)) is waits


@pytest.mark.parametrize("encoding", ["json", "typed", "msgpack", "pickle"])
def test_a_chunk_has_the_libraries_of_the_function_that_it_calls(tmp_path, encoding):
    arguments = write_value(encoding, [["jobs:job", [["x" * 1000]], {}], {}])
    assert len(libraries(tmp_path, function="blixard.sdk.chunk:call_chunk", arguments=arguments)) == 4
