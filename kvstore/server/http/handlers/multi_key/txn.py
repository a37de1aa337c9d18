"""Handles POST /v1/txn, which compares, reads and changes several keys atomically.

This module parses and authorises the request. The transaction protocol is in cluster/transactions/.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from msgspec import UNSET

from kvstore.api.bodies.operation_json import TxnBody, TxnComparison, TxnOperation
from kvstore.api.limits import BATCH_BODY_BYTES_MAX, VALUE_BYTES_CEILING
from kvstore.api.rules import validation
from kvstore.api.rules.size_limits import bytes_sent, check_sent
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.commands.command import Command, Kind
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AtomicOperation, Operations
from kvstore.cluster.model.requests import ALWAYS, IF_ABSENT
from kvstore.errors import KvstoreError
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.handlers.commands.rejected_retries import Replay
from kvstore.server.http.handlers.commands.submitter import command_of, run
from kvstore.server.http.handlers.keys import atomic_operations
from kvstore.server.http.handlers.keys.atomic_operations import JsonObject
from kvstore.server.http.handlers.keys.operation_fields import PERMISSIONS, parse_atomic, parse_value, require_supported
from kvstore.server.http.parsing.conditions import IF_EXISTS, parse_if_match
from kvstore.server.http.parsing.json_bodies import decode_strictly
from kvstore.server.http.parsing.parameters import parse_field
from kvstore.server.http.parsing.policy_defaults import KeyUse
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response
from kvstore.server.stats.key_sample import KEY_READ, KEY_WRITE

_PERMISSIONS = {"compare": (Permission.READ,)} | PERMISSIONS


def _parse_comparison(comparison: TxnComparison, value_bytes_max: int) -> AtomicOperation:
    if [comparison.version, comparison.exists, comparison.value, comparison.value_base64].count(UNSET) != 3:
        raise invalid_parameter(
            "compare", "a comparison must have exactly one of version, exists, value and value_base64"
        )
    if comparison.exists is not UNSET or comparison.version is None:
        return AtomicOperation(None, IF_EXISTS if comparison.exists is True else IF_ABSENT)
    if comparison.version is UNSET:
        return AtomicOperation(None, ALWAYS, parse_value(comparison.value, comparison.value_base64, value_bytes_max))
    condition = parse_field("version", parse_if_match, comparison.version, "send the version that a read returned")
    return AtomicOperation(None, condition)


async def post_txn(context: RequestContext) -> Response:
    """Run a transaction, and respond with one result for each operation. Comparisons have no result."""
    validation.require_strong("transaction", context.params.level, "written")
    edits, locations = await _parse_request(context, context.service.value_bytes_max)
    for _, edit in edits:
        require_supported(context.service.view, edit.action)
    if context.has_consistency_policies:
        context.apply_policies(KeyUse(writes=[key for key, edit in edits if edit.writes], needs_strong=True))
    context.count_operations(len(edits))
    for key, edit in edits:
        context.service.key_sample.add(KEY_WRITE if edit.writes else KEY_READ, key)
    command = command_of(context, Kind.TRANSACTION, edits)
    return _response(locations, context, command, await run(context, command))


async def look_up_txn(context: RequestContext) -> Replay:
    """Find the stored response to a transaction. Its values may be as large as any node allows."""
    edits, locations = await _parse_request(context, VALUE_BYTES_CEILING)
    command = command_of(context, Kind.TRANSACTION, edits)
    found = await context.service.cluster.pipeline.retries.read(command, min(key for key, _ in edits))
    return atomic_operations.replay_of(context, command, found, partial(_response, locations))


def _response(locations: list[JsonObject], context: RequestContext, command: Command, outcome: Any) -> Response:
    results = atomic_operations.results_of(context, command, outcome, locations)
    reported = [
        atomic_operations.result_fields(key, edit.action, result)
        for (key, edit), result in zip(command.operations, results, strict=True)
        if edit.action is not None
    ]
    return json_response({"results": reported}, headers=atomic_operations.success_headers(context, command, outcome))


async def _parse_request(context: RequestContext, value_bytes_max: int) -> tuple[Operations, list[JsonObject]]:
    """Validate and authorise a transaction. Return its comparisons and operations, each with its index for errors.

    The decoded JSON is not kept after this function returns, because it holds a second copy of all values.
    """
    txn = decode_strictly(await context.read_body(BATCH_BODY_BYTES_MAX), TxnBody, is_fully_typed=True)
    validation.operations(len(txn.compare) + len(txn.operations))
    edits = []
    locations: list[JsonObject] = []
    names = []
    by_field: dict[str, Sequence[TxnComparison | TxnOperation]] = {"compare": txn.compare, "operation": txn.operations}
    for field, elements in by_field.items():
        for position, element in enumerate(elements):
            locations.append({field: position, "key": element.key})
            edits.append(_parse_element(element, locations[-1], value_bytes_max))
            names.append(getattr(element, "op", field))
    validation.transaction(edits)
    check_sent(bytes_sent(edit for _, edit in edits))
    context.audit_entries = map(_audit_entry, names, locations, strict=False)
    if (access := context.service.access) is not None:
        for name, (key, edit) in zip(names, edits, strict=True):
            access.require_all(context.caller, _PERMISSIONS[name], key, edit.fence)
    return edits, locations


def _audit_entry(name: str, location: JsonObject) -> JsonObject:
    return {"method": name.upper(), "right": next(iter(_PERMISSIONS[name]), None), "key": location["key"]}


def _parse_element(
    element: TxnComparison | TxnOperation, location: JsonObject, value_bytes_max: int
) -> tuple[bytes, AtomicOperation]:
    """Parse one comparison or operation of a transaction, and return its key and its internal form.

    Raises a Problem that includes `location`, the element's position in the request.
    """
    try:
        key = validation.key(element.key.encode())
        if isinstance(element, TxnComparison):
            return key, _parse_comparison(element, value_bytes_max)
        return key, parse_atomic(element, Level.STRONG, value_bytes_max)
    except KvstoreError as error:
        raise Problem(error.code, error.detail, **error.fields, **location) from None
