"""Generates the OpenAPI document from the route table and the protocol structs that also decode requests."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any

import msgspec
from msgspec.inspect import DateTimeType, StructType, Type, UnionType, multi_type_info

from blixard import __version__
from blixard.protocol.bulk import RERUN
from blixard.protocol.events import EVENT_STREAM
from blixard.protocol.route import NoQuery, Route
from blixard.protocol.routes import (
    BLOB,
    CLUSTER,
    DELIVER,
    EVENTS_TYPE,
    JOIN_CLUSTER,
    JSON,
    MSGPACK,
    PREFIX,
    PROBLEM_JSON,
    SANDBOXES,
    SUBMIT,
    SUBMIT_FUNCTION,
    SUBMIT_GRAPH,
)
from blixard.protocol.system import PRUNE
from blixard.protocol.transport.problems import Problem
from blixard.protocol.workers import WORKER_LINK

# An OpenAPI document is free-form JSON, hence Any.
Json = dict[str, Any]
_REF = "#/components/schemas/{name}"
_PARAMETER = re.compile(r"\{(\w+)\}")
REQUEST_DEFAULT = "x-default"
"""Replaces a request field's own ``default``, with which openapi-typescript would make the field required."""
_GO_SCALARS = {"string": "string", "integer": "int", "number": "float32", "boolean": "bool"}
_ID_PATTERN = "^[A-Za-z0-9_][A-Za-z0-9_.:-]{0,254}$"
_DIGEST_PATTERN = "^[0-9a-f]{64}$"
_BINARY_SCHEMAS: Mapping[str, Json] = {EVENTS_TYPE: {}, BLOB: {"type": "string", "format": "binary"}}
_MEDIA = {"blobs": BLOB, "events": EVENTS_TYPE}
_COMMON_PROBLEMS = (400, 401, 403, 404, 500, 503)
"""Error statuses of every authenticated route. 404 is included because any request can name an unknown namespace."""
_DESCRIPTION = (
    "Durable jobs in isolated sandboxes.\n\nErrors are problem documents (RFC 9457) with a stable `code`. Writes are "
    "idempotent when repeated with the same ids.\nSend a token as `Authorization: Bearer blx_…`. Only the Unix "
    "socket accepts requests without one, from the server's own user.\n"
)


def build_document(routes: Sequence[Route[object, object]]) -> Json:
    """Return the OpenAPI 3.1 document of these routes."""
    kinds = [kind for route in routes for kind in (route.request, route.reply, route.query) if _has_schema(kind)]
    schemas, components = msgspec.json.schema_components([*kinds, Problem], ref_template=_REF)
    for name, field in _find_datetime_fields(multi_type_info([*kinds, Problem]), set()):
        _mark_datetime(components[name]["properties"][field])
    by_kind = dict(zip([str(kind) for kind in [*kinds, Problem]], schemas, strict=True))
    paths: dict[str, Json] = {}
    for route in routes:
        paths.setdefault(PREFIX + route.path, {})[route.method.lower()] = _build_operation(route, by_kind, components)
    for schema in [*schemas, *components.values()]:
        _mark_open_containers(schema)
    _, in_requests = msgspec.json.schema_components([route.request for route in routes if _has_schema(route.request)])
    for name in in_requests:
        _move_defaults(name, components)
    return {
        "openapi": "3.1.0",
        "info": {"title": "Blixard", "version": __version__, "description": _DESCRIPTION},
        "servers": [{"url": "/"}],
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "bearerFormat": "blx_…"}},
        },
    }


def _find_datetime_fields(types: Iterable[object], seen: set[type]) -> Iterator[tuple[str, str]]:
    """Yield the schema and field name of every datetime, which msgspec describes as a plain string."""
    for kind in types:
        if isinstance(kind, StructType):
            if kind.cls in seen:
                continue
            seen.add(kind.cls)
            for field in kind.fields:
                choices = field.type.types if isinstance(field.type, UnionType) else (field.type,)
                if any(isinstance(choice, DateTimeType) for choice in choices):
                    yield kind.cls.__name__, field.encode_name
            yield from _find_datetime_fields([field.type for field in kind.fields], seen)
        elif isinstance(kind, Type):
            parts = [getattr(kind, name) for name in kind.__struct_fields__]
            yield from _find_datetime_fields([part for part in parts if isinstance(part, Type)], seen)
            yield from _find_datetime_fields([each for part in parts if isinstance(part, tuple) for each in part], seen)


def _mark_datetime(schema: Json) -> None:
    for choice in schema.get("anyOf", [schema]):
        if choice.get("type") == "string":
            choice["format"] = "date-time"


def _mark_open_containers(schema: Json) -> None:
    """State that an untyped object or array holds any values. Generators otherwise take it for an empty one."""
    if schema.get("type") == "object" and "properties" not in schema:
        schema.setdefault("additionalProperties", True)
    if schema.get("type") == "array" and "prefixItems" not in schema:
        schema.setdefault("items", {})
    parts = [*schema.get("properties", {}).values(), *schema.get("anyOf", ()), *schema.get("prefixItems", ())]
    for part in [*parts, schema.get("items"), schema.get("additionalProperties")]:
        if isinstance(part, dict):
            _mark_open_containers(part)


def _move_defaults(name: str, components: Json) -> None:
    """Move each field's default to ``REQUEST_DEFAULT``, and to its description, which generated code keeps."""
    for field_name, field in components[name].get("properties", {}).items():
        if "default" in field:
            _nest_default(f"{name}_{field_name}", field, components)
            field[REQUEST_DEFAULT] = field.pop("default")
            default = msgspec.json.encode(field[REQUEST_DEFAULT]).decode()
            field["description"] = f"{field.get('description', '')} Default: `{default}`.".lstrip()


def _nest_default(name: str, field: Json, components: Json) -> None:
    """Repeat a field's default in a subschema, for tools that know only the standard keyword.

    A field that refers to a shared schema has no subschema of its own.
    """
    if "anyOf" in field:
        is_null = field["default"] is None
        choice = next(choice for choice in field["anyOf"] if (choice.get("type") == "null") == is_null)
        choice["default"] = field["default"]
    elif "$ref" not in field:
        components[name] = dict(field)
        field["$ref"] = _REF.format(name=name)
        # Without these extensions, oapi-codegen gives a named schema another Go type than an unnamed one.
        if "type" not in field:
            components[name]["x-go-type-skip-optional-pointer"] = True
        elif field["type"] == "object":
            components[name]["x-go-type"] = _name_go_type(field)


def _name_go_type(schema: Json | bool) -> str:
    """Return the type that oapi-codegen gives an unnamed schema of scalars, arrays and maps."""
    if isinstance(schema, bool) or not schema:
        return "any"
    if schema["type"] == "object":
        return f"map[string]{_name_go_type(schema['additionalProperties'])}"
    if schema["type"] == "array":
        return f"[]{_name_go_type(schema['items'])}"
    return "[]byte" if "contentEncoding" in schema else _GO_SCALARS[schema["type"]]


def _build_operation(route: Route[object, object], by_kind: Mapping[str, Json], components: Mapping[str, Json]) -> Json:
    operation: Json = {
        "operationId": route.name,
        "summary": route.summary,
        "tags": [route.path.split("/")[1]],
        "parameters": [*_path_parameters(route), *_query_parameters(route, components)],
        "responses": _build_responses(route, by_kind),
    }
    doc = inspect.getdoc(route.request) if _has_schema(route.request) and isinstance(route.request, type) else None
    if doc and issubclass(route.request, msgspec.Struct):
        operation["description"] = doc
    if route.scopes:
        operation["security"] = [{"token": sorted(str(scope) for scope in route.scopes)}, {}]
    if body := _request_body(route, by_kind):
        operation["requestBody"] = body
    return operation


def _request_body(route: Route[object, object], by_kind: Mapping[str, Json]) -> Json | None:
    if route.request is type(None):
        return None
    if route.name == DELIVER.name:
        return {"required": True, "content": {JSON: {"schema": {}}}}
    if route.request is bytes:
        return {"required": True, "content": {BLOB: {"schema": _BINARY_SCHEMAS[BLOB]}}}
    content: Json = {"schema": by_kind[str(route.request)]}
    if route.example:
        content["example"] = route.example
    media = {JSON: content}
    if route.has_msgpack:
        media[MSGPACK] = {"schema": {}}
    return {"required": route.name != PRUNE.name, "content": media}


def _build_responses(route: Route[object, object], by_kind: Mapping[str, Json]) -> Json:
    success: Json = {"description": HTTPStatus(route.status).phrase}
    if route.reply is bytes:
        media = _MEDIA.get(route.path.split("/")[1], "text/plain")
        success["content"] = {media: {"schema": _BINARY_SCHEMAS.get(media, {"type": "string"})}}
    elif route.reply is not type(None):
        formats = (JSON, MSGPACK) if route.has_msgpack else (JSON,)
        success["content"] = {each: {"schema": by_kind[str(route.reply)]} for each in formats}
    return {
        str(route.status): success,
        **{str(status): _build_problem_response(status) for status in _problem_statuses(route)},
    }


def _problem_statuses(route: Route[object, object]) -> list[int]:
    statuses = set(_COMMON_PROBLEMS if route.scopes else (400, 500, 503))
    if route.request is not type(None):
        statuses |= {413} if route.request is bytes else {409, 413, 415, 422}
    if route.method not in {"GET", "HEAD"}:
        statuses |= {504, 507}
    if route.name == DELIVER.name:
        statuses |= {401, 415, 429}
    if route.query is not NoQuery:
        statuses |= {413}
    if "{" in route.path or route.request is not type(None):
        statuses |= {404}
    if route.method != "GET" and "{" in route.path:
        statuses |= {409, 410}
    if route.path.startswith(CLUSTER.path):
        statuses |= {409}  # the server is not in a cluster
    if route.path.startswith(SANDBOXES.path):
        statuses |= {409, 422, 429}  # 422 on an unsuitable host; 429 because any call may resume a sandbox
    if route is SUBMIT or route is SUBMIT_GRAPH or route is SUBMIT_FUNCTION or route is RERUN:
        statuses |= {429}
    if route is EVENT_STREAM or route is WORKER_LINK:
        statuses |= {410}
    if route is JOIN_CLUSTER:
        statuses |= {401}  # the token is in the body
    return sorted(statuses)


def _build_problem_response(status: int) -> Json:
    return {
        "description": HTTPStatus(status).phrase,
        "content": {PROBLEM_JSON: {"schema": {"$ref": _REF.format(name="Problem")}}},
    }


def _path_parameters(route: Route[object, object]) -> list[Json]:
    return [
        {
            "name": name,
            "in": "path",
            "required": True,
            "schema": {"type": "string", "pattern": _DIGEST_PATTERN if name == "digest" else _ID_PATTERN},
        }
        for name in _PARAMETER.findall(route.path)
    ]


def _query_parameters(route: Route[object, object], components: Mapping[str, Json]) -> list[Json]:
    if route.query is NoQuery:
        return []
    properties = components[route.query.__name__]["properties"]
    return [
        {"name": name, "in": "query", "required": False, "schema": _strip_null(schema)}
        for name, schema in properties.items()
    ]


def _strip_null(schema: Json) -> Json:
    """Remove null from a schema, since an unset query parameter is omitted instead."""
    kept = {name: value for name, value in schema.items() if not (name == "default" and value is None)}
    choices = [choice for choice in kept.pop("anyOf", []) if choice != {"type": "null"}]
    if len(choices) == 1:
        return {**kept, **choices[0]}
    return {**kept, "anyOf": choices} if choices else kept


def _has_schema(kind: object) -> bool:
    return kind not in (type(None), bytes)
