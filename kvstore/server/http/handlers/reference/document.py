"""Builds the OpenAPI 3.1 document that a node serves at /openapi.json.

The document combines the template openapi.json, the generated request body schemas, and the limits of the node and its
cluster. For an atomic operation, the template has only the texts, and the rest comes from the table in
kvstore/api/operations.py. The query parameters come from options.toml, for the route that an operation's `query` names.

Reusable fragments are defined under `parts` in the template, or by _computed_parts(). An object with `"use": NAME`, in
the template or in a generated schema, is replaced by the fragment of that name. The object's other fields override
those of the fragment.
"""

from functools import lru_cache
from typing import Any

import msgspec

from kvstore.api.operations import ATOMIC, OperationSpec
from kvstore.cluster.model.consistency import Level, quorum_size
from kvstore.server.http.handlers.reference.body_schemas import request_body_schemas
from kvstore.server.http.parsing.options import options_of
from kvstore.server.http.parsing.route_headers import headers_of
from kvstore.server.http.responses.problems import CODES, OPENAPI_JSON
from kvstore.server.metrics import VERSION

JsonObject = dict[str, Any]


@lru_cache(1)
def build_document(value_bytes_max: int, n: int, partitions: int) -> JsonObject:
    """Return the OpenAPI document of a cluster that has `n` replicas of each key. Callers must not change it."""
    template = msgspec.json.decode(OPENAPI_JSON)
    parts = template.pop("parts") | _computed_parts(value_bytes_max, n, partitions)
    template["info"]["version"] = VERSION
    template["components"]["schemas"] |= request_body_schemas()
    template["components"]["responses"] = {"Problem": {"use": "problem"}}
    for spec in ATOMIC:
        item = template["paths"][spec.path + "{key}"]
        item.setdefault("parameters", [{"use": "rest of path", "name": "key"}])
        item[spec.method.lower()] = _atomic_operation(spec, item[spec.method.lower()])
    template["paths"] = {path: _path_item(item) for path, item in template["paths"].items()}
    document: JsonObject = _expand(template, parts)
    _list_other_headers(document)
    return document


def _list_other_headers(document: JsonObject) -> None:
    """Give each operation the names of the headers that it accepts besides its parameters, as `x-headers`.

    The document's own `x-headers` describes them.
    """
    for path, item in document["paths"].items():
        for method in item.keys() - {"parameters"}:
            accepted = headers_of("GET" if method == "head" else method.upper(), path.partition("{")[0])
            described = {parameter["name"].lower() for parameter in item[method].get("parameters", ())}
            item[method]["x-headers"] = [str(name) for name in accepted if name.lower() not in described]


def _atomic_operation(spec: OperationSpec[Any], texts: JsonObject) -> JsonObject:
    """Return the template of an atomic operation."""
    headers = ("write if match", "write if none match", "write if unmodified", "write fence", "write turn")
    operation = {"operationId": spec.name, "tags": ["Atomic operations and transactions"], "query": spec.name} | texts
    operation["parameters"] = [{"use": name} for name in (*headers, "idempotency key")]
    if spec.media_type:
        operation["requestBody"] = {"required": True, "content": {spec.media_type: {"schema": {"type": "object"}}}}
    elif spec.has_value:
        operation["requestBody"] = {"content": {"use": "any media type"}}
    response = "incremented" if spec.result == "number" else "edited"
    operation["responses"] = {"200": {"use": response}}
    return operation


def _path_item(template: JsonObject) -> JsonObject:
    """Return the OpenAPI entry for one path.

    HEAD is a copy of GET whose id ends in `Head`, and every method gets its query parameters and the error responses.
    """
    operations = {name: operation for name, operation in template.items() if name != "parameters"}
    for operation in operations.values():
        if route := operation.pop("query", ""):
            operation["parameters"] = [*_query_parameters(route), *operation.get("parameters", ())]
        operation["responses"] |= {key: {"$ref": "#/components/responses/Problem"} for key in ("4XX", "default")}
    if "get" in operations:
        operations["head"] = operations["get"] | {"operationId": operations["get"]["operationId"] + "Head"}
    return {"parameters": template.get("parameters", [])} | operations


def _query_parameters(route: str) -> list[JsonObject]:
    return [
        {"name": name, "in": "query", "required": usage.required, "schema": usage.schema, "description": usage.text}
        for name, usage in options_of(route).items()
    ]


def _computed_parts(value_bytes_max: int, n: int, partitions: int) -> JsonObject:
    """Return the fragments of the OpenAPI document that depend on the cluster's settings or on the error codes."""
    # The schema must hold at every consistency level, so it leaves out counts that only weak and eventual accept.
    majority = quorum_size(Level.STRONG, n, None)
    words = ["quorum", "all"] if majority > 1 else ["one", "quorum", "all"]
    return {
        "replica count": {
            "anyOf": [{"type": "integer", "minimum": majority, "maximum": n}, {"type": "string", "enum": words}]
        },
        "value": {"type": "string", "format": "binary", "maxLength": value_bytes_max},
        "value size": {"maximum": value_bytes_max},
        "partition": {"type": "integer", "minimum": 0, "maximum": partitions - 1},
        "problem codes": {"type": "string", "enum": list(CODES)},
        "problem": {
            "description": f"An error, as a problem document (RFC 9457). Its `code` is one of: {', '.join(CODES)}.",
            "content": {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}},
        },
    }


def _expand(value: Any, parts: JsonObject) -> Any:
    """Return a copy of a JSON value in which every `"use": NAME` is replaced by the OpenAPI fragment of that name."""
    if isinstance(value, list):
        return [_expand(item, parts) for item in value]
    if not isinstance(value, dict):
        return value
    fields = {name: _expand(item, parts) for name, item in value.items() if name != "use"}
    return _expand(parts[value["use"]], parts) | fields if "use" in value else fields
