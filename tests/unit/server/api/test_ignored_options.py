"""A submission over HTTP is refused if a field would have no effect, unless it affects only speed."""

import pytest

from tests.unit.server.api.harness import SPEC

WARM = {"name": "work", "payload": {"kind": "function", "function": "math:sqrt"}, "warm": True}
WASM = {"name": "work", "payload": {"kind": "wasm", "module": "0" * 64, "name": "a.wasm"}, "grants": {"network": True}}
IN_2100 = 4_102_444_800_000_000


@pytest.mark.parametrize(("spec", "ignored"), [(WARM, []), ({**WARM, "stdin": True}, ["warm"])])
async def test_the_response_names_ignored_fields(api, spec, ignored):
    reply = (await api.trusted.post("/jobs", json={"spec": spec, "jobs": [{}]})).json()
    assert ("warnings" in reply) == bool(ignored), reply
    assert [warning.split()[0] for warning in reply.get("warnings", [])] == ignored


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"spec": SPEC, "jobs": [{"id": "mine"}], "batch": "night", "first_index": 0}, "its own id"),
        ({"spec": SPEC, "jobs": [{"arguments": [1], "arguments_blob": "0" * 64}]}, "mutually exclusive"),
        ({"spec": {**SPEC, "total_timeout": 3}, "jobs": [{}, {"run_at": IN_2100}]}, "ends before run_at"),
        ({"spec": WASM, "jobs": [{}]}, "do not support sockets"),
    ],
)
async def test_a_field_that_cannot_apply_is_refused(api, body, message):
    response = await api.trusted.post("/jobs", json=body)
    assert (response.status_code, message in response.text) == (400, True), response.text
    assert (await api.trusted.get("/jobs")).json()["jobs"] == []
