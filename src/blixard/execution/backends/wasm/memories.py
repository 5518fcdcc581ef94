"""Find the memories that a WebAssembly binary defines. Wasmtime lists only those that are imported or exported."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from blixard.execution.backends.wasm.messages import COMPONENT_HEADER

_HEADER_BYTES = len(COMPONENT_HEADER)
_MAX_INTEGER_BYTES = 10
_MEMORY_SECTION = 5
_NESTED_SECTIONS = (1, 4)
"""The sections of a component that hold a core module or another component."""
_HAS_MAXIMUM, _IS_SHARED, _HAS_PAGE_SIZE = 0x01, 0x02, 0x08


@dataclass(frozen=True)
class MemoryDefinition:
    is_shared: bool


def list_memories(binary: bytes) -> list[MemoryDefinition]:
    """Return the memories of a module, or of all modules in a component. The binary must have been validated."""
    memories: list[MemoryDefinition] = []
    for module in list_modules(binary):
        for section, content in _read_sections(module):
            if section == _MEMORY_SECTION:
                memories.extend(_read_memories(content))
    return memories


def list_modules(binary: bytes) -> list[memoryview]:
    """Return a module itself, or all core modules in a component. Raises ``EOFError`` if a section is incomplete."""
    modules = []
    pending = [memoryview(binary)]
    while pending:
        current = pending.pop()
        nested = [content for section, content in _read_sections(current) if section in _NESTED_SECTIONS]
        if current[:_HEADER_BYTES] == COMPONENT_HEADER:
            pending.extend(nested)
        else:
            modules.append(current)
    return modules


def _read_sections(binary: memoryview) -> Iterator[tuple[int, memoryview]]:
    offset = _HEADER_BYTES
    while offset < len(binary):
        size, start = _read_integer(binary, offset + 1)
        if start + size > len(binary):
            raise EOFError
        yield binary[offset], binary[start : start + size]
        offset = start + size


def _read_memories(section: memoryview) -> Iterator[MemoryDefinition]:
    count, offset = _read_integer(section, 0)
    for _ in range(count):
        flags, offset = _read_integer(section, offset)
        fields = 1 + bool(flags & _HAS_MAXIMUM) + bool(flags & _HAS_PAGE_SIZE)
        for _ in range(fields):
            _, offset = _read_integer(section, offset)
        yield MemoryDefinition(is_shared=bool(flags & _IS_SHARED))


def _read_integer(data: memoryview, offset: int) -> tuple[int, int]:
    """Return the unsigned LEB128 integer at ``offset``, and the offset that follows it."""
    value = 0
    for index, byte in enumerate(data[offset : offset + _MAX_INTEGER_BYTES]):
        value |= (byte & 0x7F) << (7 * index)
        if not byte & 0x80:
            return value, offset + index + 1
    raise EOFError
