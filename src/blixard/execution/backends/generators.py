"""Handle random number generators in a process that forks for each job.

Every fork inherits the generators' state, whereas in plain Python an unseeded generator differs on every run.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import gc
import inspect
import os
import pickle
import random
import secrets
import sys
import tempfile
import traceback
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager
from typing import Any, Self  # numpy and torch types are unavailable, hence Any.

from blixard.execution.backends.import_hook import ImportHook

_SEED_FUNCTIONS = {
    "random": ("seed", "setstate"),
    "numpy.random": ("seed", "set_state"),
    "torch": ("seed", "manual_seed", "set_rng_state"),
    "torch.random": ("seed", "manual_seed", "set_rng_state"),
}
"""Functions that set a global generator's state. Without an argument, they seed it from the operating system."""
_STATE_READERS: dict[str, Callable[[Any], object]] = {
    "numpy.random": lambda module: pickle.dumps(module.get_state(legacy=False)),
    "torch": lambda module: module.get_rng_state().tolist(),
}
_SMALL_INTEGERS = range(256)
"""Since Python 3.14, these literals are part of an instruction, and are missing from ``co_consts``."""
_TORCH_DEFAULT_SEED = 67280421310721
_entropy: set[int] = set()
"""Seeds that numpy drew from the operating system inside a ``RandomStateMonitor``."""
_unseeded: list[Any] = []
"""The numpy bit generators that were created with such a seed."""


class RandomStateMonitor:
    """A context manager that records how the imports inside it use random number generators."""

    def __init__(self) -> None:
        self.seeded: dict[str, bool] = {}
        """Maps each seeded library (``random``, ``numpy``, ``torch``) to whether its seed is a constant."""
        self._states: dict[str, object] = {}
        self._undo = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._undo.enter_context(ImportHook(self._select_context))
        self._undo.callback(_set_entropy_source, secrets.randbits)
        _set_entropy_source(_draw_entropy)
        for name in _SEED_FUNCTIONS.keys() & sys.modules.keys():
            self._watch(name)
        return self

    def __exit__(self, *_: object) -> None:
        self._undo.close()

    def has_changed_state(self) -> bool:
        """Return whether the global generator of numpy or torch was seeded or used."""
        return any(_STATE_READERS[name](sys.modules[name]) != state for name, state in self._states.items())

    def _select_context(self, name: str) -> AbstractContextManager[None] | None:
        return self._watch_after_import(name) if name in _SEED_FUNCTIONS else None

    @contextlib.contextmanager
    def _watch_after_import(self, name: str) -> Iterator[None]:
        yield
        self._watch(name)

    def _watch(self, name: str) -> None:
        module = sys.modules[name]
        if not all(hasattr(module, function) for function in _SEED_FUNCTIONS[name]):
            return  # This is a user module with the same name.
        if name in _STATE_READERS:
            self._states[name] = _STATE_READERS[name](module)
        for function in _SEED_FUNCTIONS[name]:
            self._wrap(module, function, name.partition(".")[0])

    def _wrap(self, module: object, name: str, library: str) -> None:
        original = getattr(module, name)

        @functools.wraps(original)
        def record(*args: object, **kwargs: object) -> object:
            self.seeded.pop(library, None)
            if (seed := next(iter((*args, *kwargs.values())), None)) is not None:
                self.seeded[library] = _is_constant(seed)
            return original(*args, **kwargs)

        def restore() -> None:
            if getattr(module, name) is record:  # Leave the attribute alone if a library has wrapped it again.
                setattr(module, name, original)

        setattr(module, name, record)
        self._undo.callback(restore)


class RandomInstanceMonitor:
    """Records how the instances of ``random.Random`` are seeded during an import."""

    def __init__(self) -> None:
        self._handled: dict[int, tuple[random.Random, bool]] = {}
        """By ``id``, each generator without a computed seed, and whether the operating system seeded it."""

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        earlier = (each for each in gc.get_objects() if type(each) is random.Random)  # as from ``sitecustomize``
        self._handled = {id(each): (each, True) for each in earlier}
        original = random.Random.seed
        original_setstate = random.Random.setstate

        @functools.wraps(original)
        def seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
            self._handled.pop(id(generator), None)
            if a is None or _is_constant(a):
                self._handled[id(generator)] = generator, a is None
            original(generator, a, version)

        @functools.wraps(original_setstate)
        def setstate(generator: random.Random, state: tuple[Any, ...]) -> None:
            self._handled.pop(id(generator), None)  # A copied or unpickled generator starts as an unseeded one.
            original_setstate(generator, state)

        random.Random.setstate = setstate  # type: ignore[method-assign, assignment]  # restored below
        random.Random.seed = seed  # type: ignore[method-assign, assignment]  # restored below
        try:
            yield
        finally:
            random.Random.seed = original  # type: ignore[method-assign]  # as above
            random.Random.setstate = original_setstate  # type: ignore[method-assign]  # as above

    def list_handled(self) -> list[random.Random]:
        return [generator for generator, _ in self._handled.values()]

    def reseed(self) -> None:
        for generator, is_unseeded in self._handled.values():
            if is_unseeded:
                random.Random.seed(generator)


def _is_constant(seed: object) -> bool:
    """Return whether the seed is a literal in the running code. Any other seed might come from the clock."""
    codes = [frame.f_code for frame, _ in traceback.walk_stack(inspect.currentframe())]
    if "LOAD_SMALL_INT" in dis.opmap and type(seed) is int and seed in _SMALL_INTEGERS:
        instructions = (each for code in codes for each in dis.get_instructions(code))
        return any(each.opname == "LOAD_SMALL_INT" and each.arg == seed for each in instructions)
    literals = (value for code in codes for value in code.co_consts)
    return type(seed) in (int, float, str) and any(type(value) is type(seed) and value == seed for value in literals)


def _draw_entropy(bits: int) -> int:
    seed = secrets.SystemRandom().getrandbits(bits)
    _entropy.add(seed)
    return seed


def _set_entropy_source(draw: Callable[[int], int]) -> None:
    """Make numpy draw seeds with this function, even if it is imported later."""
    secrets.randbits = draw  # type: ignore[assignment]  # the parameter name differs
    if (numpy := sys.modules.get("numpy.random.bit_generator")) is not None:
        numpy.randbits = draw  # type: ignore[attr-defined]  # numpy imports the function by name


def has_generators(ignored: Collection[object] = ()) -> bool:
    """Return whether modules hold generators that ``seed_generators`` cannot handle. Call before ``gc.freeze``."""
    known = set(map(id, ignored))
    objects = [each for each in gc.get_objects() if id(each) not in known]
    return _has_python_generators(objects) or _has_numpy_generators(objects) or _has_torch_generators(objects)


def _has_python_generators(objects: list[Any]) -> bool:
    shared = tempfile._get_candidate_names()  # type: ignore[attr-defined]  # noqa: SLF001 -- may already be frozen
    sequences = (shared, *(each for each in objects if type(each) is type(shared)))
    reseeded = {id(random._inst), *(id(vars(each).get("_rng")) for each in sequences)}  # noqa: SLF001 -- on fork
    kinds = {type(each) for each in objects if id(each) not in reseeded}
    return any(issubclass(kind, random.Random) and not issubclass(kind, random.SystemRandom) for kind in kinds)


def _has_numpy_generators(objects: list[Any]) -> bool:
    numpy = sys.modules.get("numpy.random")
    if numpy is None:
        return False
    known = {id(numpy.mtrand._rand._bit_generator), *map(id, _unseeded)}  # noqa: SLF001 -- the global generator
    new = [each for each in objects if issubclass(type(each), numpy.BitGenerator) and id(each) not in known]
    # An explicit seed may be a constant or depend on the time. Reseeding a generator removes its seed sequence.
    drawn = [each for each in new if _get_seed(each) in _entropy]
    _unseeded[:] = [each for each in _unseeded if _get_seed(each) is not None] + drawn
    return len(drawn) < len(new)


def has_changed_numpy_generators() -> bool:
    """Return whether an unseeded generator was used or given a saved state. Call after ``has_generators``."""
    return any(pickle.dumps(each.state) != pickle.dumps(type(each)(_get_seed(each)).state) for each in _unseeded)


def _get_seed(generator: Any) -> int | None:
    seed = getattr(getattr(generator, "seed_seq", getattr(generator, "_seed_seq", None)), "entropy", None)
    return seed if isinstance(seed, int) else None


def _has_torch_generators(objects: list[Any]) -> bool:
    default = getattr(sys.modules.get("torch"), "default_generator", None)
    if default is None:
        return False
    # The garbage collector does not track these generators, only the objects that refer to them.
    found = (each for each in gc.get_referents(*objects) if type(each) is type(default) and each is not default)
    return any(each.initial_seed() != _TORCH_DEFAULT_SEED for each in found)


def seed_generators(keep: Collection[str] = ()) -> None:
    """Reseed the generators of loaded libraries from the operating system.

    The global generators of the libraries in ``keep`` are left alone. Python itself reseeds ``random`` after a fork.
    """
    if "numpy" not in keep and (numpy := sys.modules.get("numpy.random.mtrand")) is not None:
        numpy.seed()
    if "torch" not in keep and (torch := getattr(sys.modules.get("torch"), "default_generator", None)) is not None:
        torch.manual_seed(int.from_bytes(os.urandom(8)) >> 1)
    for each in _unseeded:
        each.__setstate__(type(each)().__getstate__())  # includes the seed sequence that ``spawn`` uses
