"""An installed app loads only exceptions and plain data. ``counterparts/test_step_errors.py`` covers libraries."""

import collections
import contextlib
import copyreg
import dataclasses
import datetime as dt
import decimal
import enum
import gc
import http
import io
import pickle
import random
import re
import sys
import tempfile
import typing
import uuid
import zoneinfo
from pathlib import Path

import pytest

from blixard.errors import StepChanged
from blixard.job import step_errors
from blixard.job.step_errors import dump_error, load_error
from blixard.sdk.installed.step_errors import load_plain_error

calls = []


@pytest.fixture(autouse=True)
def restricted(monkeypatch):
    monkeypatch.setattr(step_errors, "_loaders", [load_plain_error])


def record(*_):
    calls.append("called")


class Color(enum.Enum):
    RED = 1

    @classmethod
    def _missing_(cls, value):
        record()


@dataclasses.dataclass
class Line:
    sku: object


@dataclasses.dataclass(frozen=True, slots=True)
class Price:
    cents: int


class Point(typing.NamedTuple):
    x: int


class Tags(list):
    def first(self):
        return self[0]


class Order:
    def __init__(self):
        self.lines = [Line(self)]

    def __str__(self):
        return "order 7"


class Active:
    __init__ = __del__ = __setstate__ = __setitem__ = record


class ActiveError(Exception):
    __init__ = __setstate__ = record
    code = property(fset=record)


class FinalizedError(Exception):
    __del__ = record


class Forged:
    def __init__(self, *reduction):
        self.reduction = reduction

    def __reduce__(self):
        return self.reduction


VALUES = [
    {1: [b"a", (2.5, None)], "set": {frozenset([1j])}},
    dt.datetime(2030, 1, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin")),
    dt.time(3, tzinfo=dt.UTC),
    decimal.Decimal("2.50"),
    uuid.UUID(int=7),
    Path("a/b"),
    collections.defaultdict(list, a=[1]),
    collections.deque([1], 3),
    http.HTTPStatus.GONE,
    re.IGNORECASE | re.DOTALL,
    Color.RED,
    Line(Price(3)),
    Point(1),
    Tags("ab"),
    int,
]
FORGERIES = {
    "function": Forged(record, ()),
    "eval": Forged(eval, (f"__import__('sys').modules[{__name__!r}].record()",)),
    "constructor": Forged(Active, (), {"a": 1}, None, iter([(1, 2)])),
    "state setter": Forged(ValueError, (), {"a": 1}, None, None, record),
    "reconstructor": Forged(copyreg._reconstructor, (Active, object, None)),
    "error constructor": Forged(ActiveError, (), {"code": 1}),
    "finalizer": Forged(step_errors._create, (FinalizedError, ())),
    "new": Forged(step_errors._new, (Active,)),
    "create": Forged(step_errors._create, (Active, ())),
    "mixin": Forged(step_errors._create, (Forged(step_errors._find_class, ("a", "B", (Exception, Active))), ())),
    "built-in": Forged(step_errors._create, (Forged(step_errors._find_class, ("builtins", "B", (ActiveError,))), ())),
    "class swap": Forged(ActiveError, (), {"__class__": FinalizedError}, None, None, step_errors._set_state),
    "enum hook": Forged(Color, (2,)),
    "enum member": Forged(Color, (1,), {"_value_": 2}),
    "method": Forged(Line, (), {"close": record}),
    "class as method": Forged(Line, (), {"close": ActiveError}),
}


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_plain_values(value):
    (loaded,) = load_error(dump_error(ValueError(value))).args
    assert loaded == value
    assert repr(loaded) == repr(value)


@pytest.mark.parametrize("value", [{"a": 1}, [1], {1}])
def test_containers_that_are_pickled_as_calls(value):
    assert load_error(dump_error(ValueError(Forged(type(value), (value,))))).args == (value,)


def test_other_objects_keep_attributes_and_text():
    error = load_error(dump_error(ValueError(Order())))
    (order,) = error.args
    assert str(error) == "order 7"
    assert order.lines[0].sku is order
    with pytest.raises(StepChanged, match="inside the step"):
        order.cancel()


def test_modules_are_not_imported(tmp_path, monkeypatch):
    (tmp_path / "lazy_bank.py").write_text("class Declined(OSError):\n def __str__(self): return 'no funds'")
    monkeypatch.syspath_prepend(tmp_path)
    data = dump_error(__import__("lazy_bank").Declined(5, "declined"))
    del sys.modules["lazy_bank"]
    error = load_error(data)
    assert "lazy_bank" not in sys.modules
    assert isinstance(error, OSError)
    assert (type(error).__name__, str(error), error.errno) == ("Declined", "no funds", 5)


@pytest.mark.parametrize("name", FORGERIES)
def test_forged_errors_run_nothing(name):
    calls.clear()
    error = load_error(pickle.dumps((ValueError(FORGERIES[name]), ""), 4))
    with contextlib.suppress(AttributeError, StepChanged, TypeError):
        error.args[0].close()
    del error
    gc.collect(1)
    assert calls == []
    assert Color.RED.value == 1


def test_forged_error_deletes_no_file(tmp_path):
    file = tmp_path / "kept"
    file.touch()
    state = {"file": io.BytesIO(), "name": str(file), "delete": True, "delete_on_close": True}
    forged = Forged(tempfile._TemporaryFileCloser, (), state)
    load_error(pickle.dumps((ValueError(forged), ""), 4)).args[0].close()
    assert file.exists()


@pytest.mark.parametrize("data", [pickle.dumps((SystemExit(), "")), pickle.dumps(("text", "")), b"Nr\0\0\1\0."])
def test_refusals(data):
    with pytest.raises(pickle.UnpicklingError):
        load_error(data)


@pytest.mark.filterwarnings("ignore")
def test_damaged_forgeries_run_nothing():
    calls.clear()
    chance = random.Random(0)
    original = pickle.dumps((ValueError(*FORGERIES.values()), ""), 4)
    for _ in range(300):
        data = bytearray(original)
        data[chance.randrange(len(data))] = chance.choice(original)
        with contextlib.suppress(Exception):
            load_error(bytes(data))
    gc.collect()
    assert calls == []


@pytest.mark.parametrize("is_old", [True, False])
def test_unknown_bases_name_the_import(is_old, tmp_path, monkeypatch, capsys):
    (tmp_path / "lazy_bank.py").write_text("class Declined(OSError): ...")
    monkeypatch.syspath_prepend(tmp_path)
    if is_old:  # Without a loader, errors are stored as in release 0.4.
        monkeypatch.setattr(step_errors, "_loaders", [])
    data = dump_error(__import__("lazy_bank").Declined())
    del sys.modules["lazy_bank"]
    load_plain_error(data)
    assert "lazy_bank" not in sys.modules
    assert ("add 'import lazy_bank'" in capsys.readouterr().err) == is_old
