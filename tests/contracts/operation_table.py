"""Checks that every operation in kvstore/api/operations.py is complete. `make lint` runs this module.

It covers the omissions that mypy cannot see, and prints one line for each.
"""

import json
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from typing import get_args

from msgspec.structs import replace

import kvstore
from kvstore.api.operations import ATOMIC, OPERATIONS, Operands, OperationSpec
from kvstore.cli.main import ATOMIC_COMMANDS
from kvstore.cli.summaries import SUMMARIES
from kvstore.cluster.model.operations import Action
from kvstore.server.http.parsing.options import OPTIONS, options_of
from kvstore.server.http.responses.problems import OPENAPI_JSON
from kvstore.values import operations

TABLE = "kvstore/api/operations.py"
PREVIOUS_ACTION_TAGS = {1, 2, 3, 4, 5}
"""The tags of the actions that the previous release can decode."""
GATED_OPERATIONS = {"patch"}
"""The names of the newer operations, whose handlers call require_upgraded_members()."""


def omissions() -> Iterator[str]:
    specs = OPERATIONS.values()
    for kind in {*get_args(operations.TxnStep), *get_args(Action)} - {k for s in specs for k in (s.step, s.action)}:
        yield f"{TABLE}: {kind.__name__} has no row"
    for spec in specs:
        yield from _check_row(spec)
        yield from _check_fingerprint(spec)
    for spec in ATOMIC:
        yield from _check_interfaces(spec)


def _check_row(spec: OperationSpec) -> Iterator[str]:
    name = spec.step.__name__
    if spec.step not in get_args(operations.TxnStep) or name not in operations.__all__:
        yield f"kvstore/values/operations.py: add {name} to AtomicUpdate and to __all__"
    if name not in kvstore.__all__:
        yield f"kvstore/__init__.py: {name} is not exported"
    fields = {*spec.integers, *spec.options, *(("value", "content_type") if spec.has_value else ())}
    fields -= {"content_type"} if spec.media_type else set()
    if fields != set(spec.step.__struct_fields__) - {"key", "if_match", "create", "fence"}:
        yield f"{TABLE}: the fields of {spec.name} differ from those of {name}"
    if spec.name != "get" and "write" not in spec.permissions:
        yield f"{TABLE}: {spec.name} changes the key, so it needs the permission `write`"
    if spec.result in ("value", "old value", "number") and "read" not in spec.permissions:
        yield f"{TABLE}: {spec.name} returns the key's value, so it needs the permission `read`"
    if spec.action.__struct_config__.tag not in PREVIOUS_ACTION_TAGS and spec.name not in GATED_OPERATIONS:
        yield (
            f"{TABLE}: the previous release cannot decode {spec.action.__name__}; call require_upgraded_members() "
            "before it runs, and list it in GATED_OPERATIONS in tests/contracts/operation_table.py"
        )


def _check_fingerprint(spec: OperationSpec) -> Iterator[str]:
    """Change one field of the operation at a time, and report each change that would pass for a retry."""
    integers = {name: 10 * number for number, name in enumerate(spec.integers, 1)}
    given = Operands(b'{"a":1}', "text/plain", False, integers, value_bytes_max=100)
    changed = {name: replace(given, integers=integers | {name: integers[name] + 1}) for name in integers}
    if spec.has_value:
        changed["value"] = replace(given, value=b'{"a":2}')
    if spec.has_value and not spec.media_type:
        changed["content_type"] = replace(given, content_type="text/html")
    if "keep_ttl" in spec.options:
        changed["keep_ttl"] = replace(given, keep_ttl=True)
    for name, other in changed.items():
        if spec.fingerprint(spec.build(other)) == spec.fingerprint(spec.build(given)):
            yield f"{TABLE}: the `fingerprint` of {spec.name} must include the field `{name}`"


def _check_interfaces(spec: OperationSpec) -> Iterator[str]:
    if not hasattr(kvstore.AsyncClient, spec.name):
        yield f"kvstore/client/methods/atomic_operations.py: there is no method {spec.name}()"
    if not hasattr(kvstore.Client, spec.name):
        yield f"kvstore/client/sync/client.py: there is no method {spec.name}()"
    if spec.name not in ATOMIC_COMMANDS:
        yield f"cli/main.py: {spec.name} is not in ATOMIC_COMMANDS"
    if spec.name not in SUMMARIES:
        yield f"cli/summaries.py: {spec.name} is not in SUMMARIES_BY_HEADING"
    if find_spec(f"kvstore.cli.commands.{spec.name}") is None:
        yield f"cli/commands/{spec.name}.py: the command does not exist"
    if spec.path + "{key}" not in json.loads(OPENAPI_JSON)["paths"]:
        yield f"kvstore/server/http/openapi.json: {spec.path}{{key}} is not described"
    yield from _check_query_parameters(spec)


def _check_query_parameters(spec: OperationSpec) -> Iterator[str]:
    table = "kvstore/server/http/options.toml"
    accepted = options_of(spec.name)
    integers = {name for name in accepted if OPTIONS[name].field == "integers"}
    if integers != set(spec.integers):
        yield f'{table}: the rows of {spec.name} with `field = "integers"` must be {list(spec.integers)}'
    for field, name in (("ttl", "ttl"), ("keep_ttl", "keep-ttl")):
        if (field in spec.options) != (name in accepted):
            yield f"{table}: `{name}` must list {spec.name} if and only if the operation has the option `{field}`"
    if {name for name, usage in accepted.items() if usage.required} != {spec.required} - {""}:
        yield f"{table}: {spec.name} must require {spec.required or 'no parameter'}"


if __name__ == "__main__":
    sys.exit("\n".join(omissions()) or 0)
