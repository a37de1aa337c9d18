"""Handles the atomic operations on one key, such as POST /v1/incr/{key}. kvstore/api/operations.py lists them.

A PUT or DELETE also gets its response here if it keeps the TTL or needs an idempotency record.
"""

from collections.abc import Callable, Sequence
from typing import Any, assert_never

from msgspec import Raw
from msgspec.structs import replace

from kvstore.api.failures.error_mapping import operation_error, outcome_verb, rfc3339
from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.api.operations import Operands, OperationSpec, spec_of_action
from kvstore.api.paths import value_fields
from kvstore.api.rules import validation
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.commands.command import Command, Kind
from kvstore.cluster.commands.retries.change_ids import TEMPORARY_REJECTIONS
from kvstore.cluster.commands.retries.service import delete_without_key
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import (
    Action,
    AddAction,
    AppendAction,
    AtomicOperation,
    GetAction,
    InvalidValue,
    OperationFailed,
    OperationResult,
    PatchAction,
    SetAction,
)
from kvstore.cluster.model.requests import Conflict, InvalidFence
from kvstore.cluster.transactions.outcomes import TxnCompleted, TxnKeyReused
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.handlers.commands.refusals import problem_of
from kvstore.server.http.handlers.commands.rejected_retries import Replay
from kvstore.server.http.handlers.commands.retry_keys import operation_request_id
from kvstore.server.http.handlers.commands.submitter import command_of, explained, run
from kvstore.server.http.handlers.keys.operation_fields import (
    asks_for_more_replicas,
    check_weak_change,
    require_supported,
)
from kvstore.server.http.parsing.conditions import fence_from_headers, queue_ticket_from_headers, write_condition
from kvstore.server.http.parsing.media_types import content_type_to_store, require_patch_type
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.responses.failures import RETRY_WITH_SAME_KEY, RETRY_WITHOUT_KEY, failure_problem
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.receipts import ESTIMATE, format_receipt
from kvstore.server.http.responses.response import REPLAYED, Response, json_response
from kvstore.storage.ballot import version_text

JsonObject = dict[str, Any]
type Respond = Callable[[RequestContext, Command, Any], Response]


async def parse_action(spec: OperationSpec[Any], context: RequestContext) -> Action:
    """Read the request body, and build the operation's action. Invalid headers are rejected before the body is read."""
    if spec.media_type:
        require_patch_type(context.request.headers, spec.media_type)
    content_type = content_type_to_store(context.request.headers) if spec.has_value else ""
    body = await context.read_body(context.service.value_bytes_max if spec.has_value or spec.integers else 0)
    if body and spec.integers and not spec.has_value:
        advice = f"give the amount in the query, as in ?{next(iter(spec.integers))}=5"
        raise invalid_parameter("body", f"{spec.noun} takes no request body; {advice}")
    params, limit = context.params, context.service.value_bytes_max
    return validation.action(spec, Operands(body, content_type, params.keep_ttl, dict(params.integers), limit))


async def serve(spec: OperationSpec[Any], context: RequestContext) -> Response:
    """Handle a request to the route of an atomic operation."""
    return await write(context, await parse_action(spec, context))


async def write(context: RequestContext, action: Action) -> Response:
    """Run an atomic operation on the key in the request's path, if the conditions in the request's headers hold."""
    require_supported(context.service.view, action)
    command = _command_of(context, action)
    if isinstance(action, AddAction | AppendAction | PatchAction):
        check_weak_change(action, context.params)
    elif command.retry_key is None or not isinstance(action, SetAction):
        validation.require_strong("change that depends on the value", command.level, "written")
    if command.retry_key is not None and command.kind is Kind.OPERATION:
        command.change_operation(request_id=operation_request_id(command.retry_key, command.operations[0][1]))
    return response(context, command, await run(context, command))


def _command_of(context: RequestContext, action: Action) -> Command:
    if (
        type(action) is PatchAction
        and context.params.level is not Level.STRONG
        and asks_for_more_replicas(context.params)
    ):
        context.upgrade_to_strong()
    headers, params = context.request.headers, context.params
    condition, preconditions = write_condition(headers, params.level)
    fence, ticket = fence_from_headers(headers, params.level, is_read=False), queue_ticket_from_headers(headers)
    operation = AtomicOperation(action, condition, None, fence, params.ttl_ms, ticket or 0)
    if not params.return_document:
        return command_of(context, Kind.OPERATION, [(context.name, operation)], preconditions)
    validation.require_strong("patch that returns the document", params.level, "written")
    if (access := context.service.access) is not None:
        access.require(context.caller, Permission.READ, context.name, None)
    operations = [(context.name, operation), (context.name, AtomicOperation(GetAction()))]
    return command_of(context, Kind.TRANSACTION, operations, preconditions)


async def look_up(spec: OperationSpec[Any], context: RequestContext) -> Replay:
    """Find the stored response to an atomic operation, a PUT or a DELETE."""
    retries, found = context.service.cluster.pipeline.retries, None
    if spec.has_value:  # A body above this node's limit is read only if there is a record to compare it with.
        found = await retries.read(command_of(context, Kind.BULK, ()), context.name)
        await context.read_body(VALUE_BYTES_CEILING)  # The context keeps the body for parse_action().
    command = _command_of(context, await parse_action(spec, context))
    return replay_of(context, command, found or await retries.read(command, context.name), response)


def replay_of(context: RequestContext, command: Command, found: TxnKeyReused, respond: Respond) -> Replay:
    async def replay() -> Response:
        outcome = await explained(context, context.service.cluster.pipeline.replay(command, found))
        return respond(context, command, outcome)

    return replay


def response(context: RequestContext, command: Command, outcome: Any) -> Response:
    """Build the response to an operation on one key. Raises Problem if it has failed."""
    key, operation = command.operations[0]
    view, action = context.service.view, operation.action
    assert action is not None
    reads: list[OperationResult] = []
    if command.is_weak_change:
        result, acks, replayed = _weak_result(context, command, outcome), 1, REPLAYED * command.is_replay
        headers = f"KV-Receipt: {format_receipt(view, command.level, 1, 1, result.replicas)}{ESTIMATE}\r\n{replayed}"
    else:
        result, *reads = results_of(context, command, outcome, [{}] * len(command.operations))
        acks, headers = len(outcome.replicas), success_headers(context, command, outcome)
    fields = result_fields(key, action, result) | {"consistency": command.level, "acks": acks}
    fields["replicas"] = view.topology.n
    if reads and (document := reads[0].returned_value) is not None:
        fields["document"] = Raw(document.value or b"null")
    return json_response(fields, headers=headers if operation.deletes else f'ETag: "{fields["version"]}"\r\n{headers}')


def _weak_result(context: RequestContext, command: Command, outcome: Any) -> OperationResult:
    if type(outcome) is OperationResult:
        return outcome
    context.idempotency.has_record = not isinstance(outcome, TEMPORARY_REJECTIONS)
    if isinstance(outcome, InvalidValue):  # Its version may be an estimate's, which a session must not record.
        problem = operation_problem(context.service, *command.operations[0], replace(outcome, version=None))
    else:
        problem = failure_problem(outcome, "written")
    problem.headers += REPLAYED * command.is_replay
    raise problem


def results_of(
    context: RequestContext, command: Command, completed: Any, locations: Sequence[JsonObject] = ({},)
) -> list[OperationResult]:
    """Return the result of each operation of a transaction. Raises Problem if it was not applied, or may not have been.

    `locations` has, for each operation, the fields that identify it in an error response.
    """
    if not isinstance(completed, TxnCompleted):
        raise write_problem(context, command, completed)
    if not isinstance(outcome := completed.result, OperationFailed):
        return outcome.results
    reason, verb = outcome.reason, outcome_verb(edit for _, edit in command.operations)
    problem = operation_problem(context.service, *command.operations[outcome.index], reason, verb)
    problem.receipt_header = _receipt(context, command, completed.replicas)
    problem.headers = REPLAYED * completed.is_replay
    problem.fields = {**problem.fields, **locations[outcome.index]}
    if isinstance(reason, Conflict) and reason.queue_ticket:
        problem.fields["turn"] = reason.queue_ticket
        context.exclude_from_latency()
    raise problem


def write_problem(context: RequestContext, command: Command, failure: Any) -> Problem:
    """Return the HTTP error for a failed write, including its receipt."""
    if refusal := delete_without_key(command, failure):
        return Problem.from_error(problem_of(context, refusal))
    operations = [operation for _, operation in command.operations]
    verb = outcome_verb(operations) if isinstance(failure, InvalidFence) else "written"
    advice = RETRY_WITHOUT_KEY if command.retry_key is None else RETRY_WITH_SAME_KEY
    problem = failure_problem(failure, verb, operations[0].condition, advice)
    replicas = getattr(failure, "replicas", ())
    acks = getattr(failure, "acks", getattr(failure, "got", 0)) if command.kind is Kind.WRITE else len(replicas)
    problem.receipt_header = format_receipt(context.service.view, command.level, command.needed, acks, replicas)
    return problem


def operation_problem(
    service: HttpService, key: bytes, edit: AtomicOperation, reason: Conflict | InvalidValue, verb: str = "written"
) -> Problem:
    """Return the HTTP error for an operation whose condition failed, or that does not fit the key's value."""
    if violation := service.cluster.violation_of(key, edit, reason):
        return failure_problem(violation, verb)
    return Problem.from_error(operation_error(edit, reason, verb))


def success_headers(context: RequestContext, command: Command, completed: TxnCompleted) -> str:
    """Return the header lines of the response to a transaction that was applied."""
    return f"KV-Receipt: {_receipt(context, command, completed.replicas)}\r\n{REPLAYED * completed.is_replay}"


def _receipt(context: RequestContext, command: Command, replicas: Sequence[str]) -> str:
    return format_receipt(context.service.view, Level.STRONG, command.needed, len(replicas), replicas)


def result_fields(key: bytes, action: Action, result: OperationResult) -> JsonObject:
    """Return the JSON fields that describe the result of one operation.

    The expiry is an absolute time, so that a replayed response is identical to the first one and still correct.
    """
    fields: JsonObject = {"key": key.decode(), "version": version_text(result.version)}
    found: JsonObject | None = None
    if (record := result.returned_value) is not None:
        found = {"version": version_text(record.version), "content_type": record.content_type}
        found |= value_fields(record.value or b"") | _expiry_field(record.expires_at_ms)
    match kind := spec_of_action(action).result:
        case "value":
            return fields | (found or {"version": None})
        case "old value":
            fields["old"] = found
        case "number":
            fields["value"] = found and Raw(found["value"])
        case "size":
            fields["size"] = result.size
        case "version" | "expiry":
            pass
        case _:
            assert_never(kind)
    return fields | _expiry_field(result.expires_at_ms)


def _expiry_field(at_ms: int) -> JsonObject:
    return {"expires_at": rfc3339(at_ms)} if at_ms else {}
