"""Erasing a customer by the manual leaves only the copies that the manual lists."""

import typing

import pytest

from blixard.domain.rules.options import OPTIONS
from blixard.sdk.options import OptionArguments
from tests.cluster.operator import Machine
from tests.support.erasure.customer import list_marked_options
from tests.support.erasure.procedure import check_erasure, serve

CHOICES = "isolation warm vm_mode encoding schedule timezone missed overlap unique_scope unique_policy"
"""The options whose strings are keywords or times."""


def takes_text(kind):
    """Return whether a type contains strings."""
    fields = typing.get_type_hints(kind).values() if hasattr(kind, "__struct_fields__") else typing.get_args(kind)
    return kind is str or any(map(takes_text, fields))


def test_every_option_has_a_marker():
    types = typing.get_type_hints(OptionArguments)
    with_text = {name for name in OPTIONS if takes_text(types[name])}
    marked = {"retry", *list_marked_options()}  # Its text is that of retry_on and no_retry_on.
    assert with_text - set(CHOICES.split()) - marked == {"job_globals"}  # It never leaves the submitter.


@pytest.mark.sandboxed
async def test_erasure(tmp_path):
    server = Machine(tmp_path, "server")
    worker = Machine(tmp_path, "worker")
    try:
        await serve(server, "--host", server.host)
        await check_erasure([server], worker, tmp_path)
    finally:
        await worker.stop()
        await server.kill()
