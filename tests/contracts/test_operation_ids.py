"""Pins the `operationId` of each HTTP route, because generated clients use it as the name of a function."""

import json
import re
from pathlib import Path

from kvstore.server.http.handlers.reference.document import build_document

PINNED = json.loads(Path(__file__).with_name("operation_ids.json").read_text("utf-8"))


def test_every_operation_has_its_pinned_id() -> None:
    described = {
        f"{method.upper()} {path}": operation.get("operationId")
        for path, item in build_document(1 << 20, 3, 64)["paths"].items()
        for method, operation in item.items()
        if method != "parameters"
    }
    heads = {route.replace("GET", "HEAD"): f"{name}Head" for route, name in PINNED.items() if route.startswith("GET")}
    advice = "give a new route an operationId and add it to operation_ids.json, but never change an existing one"

    assert described == PINNED | heads, advice
    assert len(set(described.values())) == len(described)
    assert [name for name in described.values() if not re.fullmatch("[a-z][A-Za-z]{2,23}", name)] == []
