"""Describes the options that a function declares, for a job that submits it with ``current_job().submit``."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from blixard.client.grants import split_grant
from blixard.domain.clock import to_microseconds
from blixard.domain.payload import Encoding
from blixard.domain.rules.child_options import ChildOptions, GrantedPath, child_option_error
from blixard.job.naming import get_import_root
from blixard.sdk.options import JobOptions
from blixard.sdk.template import JobTemplate

_SET_TOGETHER = {
    **dict.fromkeys(("retries", "retry_on", "no_retry_on"), ("retry",)),
    **dict.fromkeys(("isolation", "vm_mode"), ("isolation", "vm_mode")),
}
_IN_WORKFLOW = "declare the parent with workflow=True, and submit the child with f.submit(…)"
_REFUSED = {
    "input": f"pass the data as an argument, or {_IN_WORKFLOW}",
    # Other submitters would get the child's result in place of their own, and a job has no token that allows this.
    "unique_key": "submit f.options(unique_key=None); job.child(key, …) submits each key of this parent only once",
    "workflow": _IN_WORKFLOW,
    "cleanup": _IN_WORKFLOW,
}


def describe_child(
    template: JobTemplate, args: Sequence[object], kwargs: Mapping[str, object]
) -> tuple[dict[str, object], bytes | None]:
    """Return the fields of ``ChildOptions``, and the arguments if their encoding is not JSON. Raises ``UnsafeRun``."""
    options = template.options
    for name, hint in _REFUSED.items():
        if getattr(options, name):
            raise child_option_error(template.name, name, f"cannot have the option {name}", hint)
    options.check_submission(template.name, is_child=True)
    _check_included(template)
    names = {name for option in options.explicit for name in _SET_TOGETHER.get(option, (option,))}
    declared = {name: _get_value(options, name) for name in sorted(names.intersection(ChildOptions.__struct_fields__))}
    is_binary = options.encoding in {Encoding.MSGPACK, Encoding.PICKLE}
    return declared, template.encode(args, kwargs) if is_binary else None


def _get_value(options: JobOptions, name: str) -> object:
    value = getattr(options, name)
    if name in {"allow_read", "allow_write"}:  # This job has another working directory than the parent's submitter.
        return [GrantedPath(*split_grant(options.relative_grants.get(path, path))) for path in value]
    return to_microseconds(value) if name == "run_at" and value is not None else value


def _check_included(template: JobTemplate) -> None:
    """Raise ``UnsafeRun`` if the child includes a file that its parent's code lacks."""
    module = template.function.__module__
    file = getattr(sys.modules.get(module), "__file__", None)
    for item in template.options.include if file else ():
        if not (get_import_root(Path(str(file)), module) / item).exists():
            problem = f"needs {item}, which is not part of its parent's code"
            raise child_option_error(template.name, "include", problem, f"add include=[{item!r}] to the parent")
