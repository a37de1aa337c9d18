"""Module."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from kvstore.cluster.model.consistency import Level, quorum_size
from kvstore.server.http.responses.response import CODES, OPENAPI_JSON
from kvstore.server.metrics import VERSION

JsonObject = dict[str, Any]
"""An object of the document."""


def build_document(served: Mapping[str, Collection[str]], value_bytes_max: int, n: int, partitions: int) -> JsonObject:
    """The document, for a cluster with n replicas of a key. served: the methods of each path, its key as {key}."""
    document = msgspec.json.decode(OPENAPI_JSON)
    parts = document.pop("parts") | _parts(value_bytes_max, n, partitions)
    document["info"]["version"] = VERSION
    document["paths"] = {
        path: _methods(described, served[path]) for path, described in document["paths"].items() if path in served
    }
    filled: JsonObject = _filled(document, parts)
    return filled


def _methods(described: JsonObject, methods: Collection[str]) -> JsonObject:
    """Of one path. HEAD is as GET, and every answer that is not a good one is a problem."""
    operations = {name: one for name, one in described.items() if name.upper() in methods}
    for operation in operations.values():
        operation["responses"]["default"] = {"use": "problem"}
    if "HEAD" in methods:
        operations["head"] = operations["get"]
    return {"parameters": described.get("parameters", [])} | operations


def _parts(value_bytes_max: int, n: int, partitions: int) -> JsonObject:
    """What differs between clusters, or has its own table in the code."""
    least = quorum_size(Level.STRONG, n, None)  # one replica is what weak and eventual requests ask for themselves
    words = ["quorum", "all"] if least > 1 else ["one", "quorum", "all"]
    return {
        "replica count": {
            "anyOf": [{"type": "integer", "minimum": least, "maximum": n}, {"type": "string", "enum": words}]
        },
        "value": {"type": "string", "format": "binary", "maxLength": value_bytes_max},
        "partition": {"type": "integer", "minimum": 0, "maximum": partitions - 1},
        "problem codes": {"enum": list(CODES)},
        "problem": {
            "description": "A problem document (RFC 9457): " + ", ".join(CODES),
            "content": {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}},
        },
    }


def _filled(node: Any, parts: JsonObject) -> Any:
    """The node with its parts in it."""
    if isinstance(node, list):
        return [_filled(one, parts) for one in node]
    if not isinstance(node, dict):
        return node
    own = {name: _filled(one, parts) for name, one in node.items() if name != "use"}
    return _filled(parts[node["use"]], parts) | own if "use" in node else own
