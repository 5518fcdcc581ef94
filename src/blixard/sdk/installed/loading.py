"""Imports an app by name, and finds its functions."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path
from typing import Any  # Return types vary.

from blixard.errors import InvalidRequest
from blixard.job.naming import undecorate
from blixard.sdk.app import App
from blixard.sdk.function import JobFunction

_HINT = "use MODULE:NAME, such as shop.jobs:app, from the project's directory"


def load_app(reference: str) -> App:
    """Import ``module:name`` from the current directory. Raises ``InvalidRequest``, and the module's own errors."""
    module, _, name = reference.partition(":")
    module, name = module.removesuffix(".py").removeprefix("./").replace("/", "."), name or "app"
    if not all(part.isidentifier() for part in (*module.split("."), name)):
        raise InvalidRequest(f"{reference!r} does not name an app", field="app", hint=_HINT)
    sys.path.insert(0, str(Path.cwd()))
    try:
        found = getattr(importlib.import_module(module), name, None)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise
        raise InvalidRequest(f"module {module!r} was not found in {Path.cwd()}", field="app", hint=_HINT) from None
    if not isinstance(found, App):
        apps = [key for key, value in vars(sys.modules[module]).items() if issubclass(type(value), App)]
        what = "does not exist" if found is None else f"is a {type(found).__name__}, not a blixard.App"
        raise InvalidRequest(f"{module}:{name} {what}", field="app", hint=f"use {module}:{apps[0]}" if apps else _HINT)
    if found.installation is not None and found.installation.setup is not None:
        found.installation.setup()
    return found


def find_declared(app: App, name: str) -> JobFunction[..., Any] | None:
    """Return the app's function ``module:qualname``, or None. The name is untrusted, so nothing is imported here."""
    module, _, path = name.partition(":")
    # A function may be declared under another name, as in `send = app.job(wrapper(function))`.
    alias = getattr(sys.modules.get(module), "__dict__", {}).get(path)
    if isinstance(alias, JobFunction) and alias.template.connection is app.connection:
        return alias
    resolvers = [] if app.installation is None else app.installation.resolvers
    declared = app.functions.get(key := name.partition(".__wrapped__")[0])
    if undecorate(app.replaced.get(key, declared)) != undecorate(declared):
        hint = "assign each of them to its own name at the top level of a module"
        raise InvalidRequest(f"the app declares several functions named {key}", field="function", hint=hint)
    return declared or next(filter(None, (resolve(name) for resolve in resolvers)), None)
