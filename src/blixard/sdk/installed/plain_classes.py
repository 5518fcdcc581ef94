"""Decides which classes an installed app instantiates for a stored step error."""

from __future__ import annotations

import contextlib
import importlib
import inspect
import sys
from collections import namedtuple
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any, Generic  # The classes are arbitrary.


def _qualify(modules: dict[str, str]) -> frozenset[str]:
    return frozenset(f"{module}:{name}" for module, names in modules.items() for name in names.split())


VALUE_CLASSES = _qualify(
    {
        "builtins": "bytearray complex range slice",
        "collections": "Counter OrderedDict defaultdict deque",
        "datetime": "date datetime time timedelta timezone",
        "decimal": "Decimal",
        "fractions": "Fraction",
        "ipaddress": "IPv4Address IPv4Interface IPv4Network IPv6Address IPv6Interface IPv6Network",
        "multidict._multidict": "CIMultiDict CIMultiDictProxy MultiDict istr",
        "pathlib": "PosixPath PurePosixPath PureWindowsPath",
        "pathlib._local": "PosixPath PurePosixPath PureWindowsPath",
    }
)
"""Their constructors are harmless with any arguments."""
RECORD_CLASSES = _qualify(
    {
        "_io": "BytesIO StringIO",
        "blixard.job.step_errors": "_Omitted",
        "email._policybase": "Compat32",
        "http.client": "HTTPMessage HTTPResponse",
        "http.cookiejar": "Cookie DefaultCookiePolicy",
        "httpx": "Headers Request Response URL",
        "httpx._urlparse": "ParseResult",
        "httpx2": "Headers Request Response URL",
        "httpx2._urlparse": "ParseResult",
        "requests.cookies": "RequestsCookieJar",
        "requests.models": "PreparedRequest Response",
        "requests.structures": "CaseInsensitiveDict",
        "rest_framework.exceptions": "ErrorDetail",
        "types": "SimpleNamespace",
        "urllib.parse": "ParseResult SplitResult",
        "urllib3._collections": "HTTPHeaderDict",
        "uuid": "UUID",
        "yarl": "URL",
    }
)
"""Their methods are harmless with any attributes: none opens a file or a connection, or evaluates text."""
INSTALLED_PACKAGES: set[str] = set()
"""The top-level package of the installed app that this process runs. It is empty in all other processes."""
CONTAINERS = (str, bytes, int, float, tuple, frozenset, set, list, dict)
_FIELD_TYPES = (MemberDescriptorType, GetSetDescriptorType, type(vars(namedtuple("Row", "field"))["field"]))  # noqa: PYI024 -- only its descriptor is needed
_UNUSED_METHODS = {"__new__", "__init__", "__post_init__", "__annotate_func__"}
_GENERATING_MODULES = {"collections", "dataclasses"}


def find_class(name: str) -> Any:
    """Return the class ``module:qualname``, or None. Only the modules of the classes listed here are imported."""
    module, _, path = name.partition(":")
    if name in VALUE_CLASSES or name in RECORD_CLASSES:
        with contextlib.suppress(ImportError):
            importlib.import_module(module)
    found: object = sys.modules.get(module)
    for part in path.split("."):
        found = inspect.getattr_static(found, part, None)  # Properties and lazy imports would run code.
    return found if issubclass(type(found), type) else None


def is_error_class(cls: Any) -> bool:
    """Return whether ``cls`` is an exception class that runs no code when an instance is deleted."""
    return cls is not None and issubclass(cls, BaseException) and not hasattr(cls, "__del__")


def has_only_fields(cls: type) -> bool:
    """Return whether instances have no behavior of their own, like those of a dataclass without methods."""
    bases = [base for base in cls.__mro__ if base not in (object, Generic, *CONTAINERS)]
    return not any(_is_behavior(name, member) for base in bases for name, member in vars(base).items())


def _is_behavior(name: str, member: object) -> bool:
    if name == "__doc__" and type(member).__module__ in _GENERATING_MODULES:  # a descriptor since Python 3.15
        return False
    if isinstance(member, classmethod | staticmethod):
        member = member.__func__
    if inspect.isfunction(member):
        is_generated = inspect.unwrap(member).__code__.co_filename == "<string>" and name.startswith("__")
        return not (name in _UNUSED_METHODS or is_generated or member.__module__ in _GENERATING_MODULES)
    return callable(member) or (hasattr(type(member), "__get__") and not isinstance(member, _FIELD_TYPES))
