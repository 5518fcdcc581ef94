"""Convert statements and errors between Blixard and the native binding."""

from __future__ import annotations

from collections.abc import Sequence

from blixard_hiqlite import Failure, Operation

from blixard.core.storage.database import Params, Statement
from blixard.core.storage.hiqlite.settings import MAX_OPERATION_BYTES
from blixard.errors import BlixardError, ConstraintFailed, InternalError, StoreFull, StoreUnavailable

RESET_HINT = """If files in its store/ are missing or corrupt, follow "Reset a node's store" in the cluster guide"""
Outcome = list[tuple[str | int | float | bytes | None, ...]] | list[int] | Failure

_PRIMARY_CODE = 0xFF
_CONSTRAINT = 19
_FULL = ("disk is full", "No space left")
"""How SQLite and the kernel report a full disk."""
_CONVERSION_ERRORS = (TypeError, ValueError, OverflowError)


def build_statement(statement: Statement, params: Params) -> Operation:
    """Build an operation from one statement. Raises ``InternalError`` for an unsupported or oversized value."""
    try:
        return _check_size(Operation.rows(statement.sql, params), statement.name)
    except _CONVERSION_ERRORS as error:
        raise InternalError(f"the statement {statement.name!r} failed: {error}") from error


def build_transaction(statements: Sequence[tuple[Statement, Params]]) -> Operation:
    """Build one atomic operation from several statements. Raises the same errors as ``build_statement``."""
    name = transaction_name(statements)
    try:
        return _check_size(Operation.counts([(statement.sql, params) for statement, params in statements]), name)
    except _CONVERSION_ERRORS as error:
        raise InternalError(f"the transaction {name!r} failed: {error}") from error


def transaction_name(statements: Sequence[tuple[Statement, Params]]) -> str:
    return ", ".join(statement.name for statement, _ in statements)


def _check_size(operation: Operation, name: str) -> Operation:
    if operation.size > MAX_OPERATION_BYTES:
        raise InternalError(
            f"{name!r} is {operation.size} bytes; a cluster accepts at most {MAX_OPERATION_BYTES} per operation"
        )
    return operation


def translate_failure(failure: Failure, name: str) -> BlixardError:
    """Return the ``BlixardError`` for the failure of the statement ``name``."""
    if failure.code > 0 and failure.code & _PRIMARY_CODE == _CONSTRAINT:
        return ConstraintFailed(f"{name}: {failure.message}")
    return InternalError(f"the statement {name!r} failed: {failure.message}")


def translate_engine_error(message: str) -> StoreUnavailable:
    """Return the error for a node whose disk cannot store committed entries."""
    if any(text in message for text in _FULL):
        return StoreFull(
            f"this node's disk is full: {message}", hint="free up disk space; no acknowledged write is lost"
        )
    hint = f"check the disk, then restart the node. {RESET_HINT}"
    return StoreUnavailable(f"disk failure on this node: {message}", hint=hint)
