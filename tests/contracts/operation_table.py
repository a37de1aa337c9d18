"""Checks that every operation in kvstore/api/operations.py is complete. `make lint` runs this module.

It covers the omissions that mypy cannot see, and prints one line for each.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from typing import get_args

import kvstore
from kvstore.api.operations import ATOMIC, OPERATIONS, OperationSpec
from kvstore.cli.main import ATOMIC_COMMANDS
from kvstore.cluster.model.operations import Action
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL, RANGE_PROTOCOL, TRANSACTION_PROTOCOL
from kvstore.server.http.responses.problems import OPENAPI_JSON
from kvstore.values import operations

TABLE = "kvstore/api/operations.py"
RELEASED_ACTION_TAGS = range(1, 6)
"""The actions that nodes can decode up to RANGE_PROTOCOL. Any other action needs a later protocol."""


def omissions() -> Iterator[str]:
    specs = OPERATIONS.values()
    for kind in {*get_args(operations.TxnStep), *get_args(Action)} - {k for s in specs for k in (s.step, s.action)}:
        yield f"{TABLE}: {kind.__name__} has no row"
    for spec in specs:
        yield from _check_row(spec)
    for spec in ATOMIC:
        yield from _check_interfaces(spec)


def _check_row(spec: OperationSpec) -> Iterator[str]:
    name = spec.step.__name__
    if spec.step not in get_args(operations.TxnStep) or name not in operations.__all__:
        yield f"kvstore/values/operations.py: add {name} to AtomicUpdate and to __all__"
    if name not in kvstore.__all__:
        yield f"kvstore/__init__.py: {name} is not exported"
    fields = {*spec.integers, *spec.options, *(("value", "content_type") if spec.has_value else ())}
    if fields != set(spec.step.__struct_fields__) - {"key", "if_match", "create", "fence"}:
        yield f"{TABLE}: the fields of {spec.name} differ from those of {name}"
    if spec.name != "get" and "write" not in spec.permissions:
        yield f"{TABLE}: {spec.name} changes the key, so it needs the permission `write`"
    if spec.result in ("value", "old value", "number") and "read" not in spec.permissions:
        yield f"{TABLE}: {spec.name} returns the key's value, so it needs the permission `read`"
    if spec.protocol > LATEST_PROTOCOL:
        yield f"cluster/protocol/versions.py: {spec.name} needs protocol {spec.protocol}, which does not exist"
    is_released = spec.action.__struct_config__.tag in RELEASED_ACTION_TAGS
    if spec.protocol < (TRANSACTION_PROTOCOL if is_released else RANGE_PROTOCOL + 1):
        yield f"{TABLE}: nodes with protocol {spec.protocol} cannot decode {spec.action.__name__}"


def _check_interfaces(spec: OperationSpec) -> Iterator[str]:
    if not hasattr(kvstore.AsyncClient, spec.name):
        yield f"kvstore/client/methods/atomic_operations.py: there is no method {spec.name}()"
    if not hasattr(kvstore.Client, spec.name):
        yield f"kvstore/client/sync/client.py: there is no method {spec.name}()"
    if spec.name not in ATOMIC_COMMANDS:
        yield f"cli/main.py: {spec.name} is not in ATOMIC_COMMANDS"
    if find_spec(f"kvstore.cli.commands.{spec.name}") is None:
        yield f"cli/commands/{spec.name}.py: the command does not exist"
    texts = json.loads(OPENAPI_JSON)["paths"].get(spec.path + "{key}")
    if texts is None or set(texts["post"]["parameters"]) != {*spec.integers, *spec.options} - {"keep_ttl"}:
        yield f"kvstore/server/http/openapi.json: {spec.path}{{key}} or one of its parameters is not described"


if __name__ == "__main__":
    sys.exit("\n".join(omissions()) or 0)
