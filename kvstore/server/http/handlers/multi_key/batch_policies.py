"""Applies the consistency settings of policies to a batch, whose keys are in its body."""

from collections.abc import Sequence

from msgspec import UNSET

from kvstore.api.bodies.operation_json import BatchOperation
from kvstore.api.limits import BATCH_BODY_BYTES_MAX
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.handlers.multi_key.batch_parsing import CHANGE_NAMES, ReceivedOperation, parse_batch
from kvstore.server.http.parsing.key_uses import has_callers_idempotency_key
from kvstore.server.http.parsing.policy_defaults import KeyUse
from kvstore.server.http.pipeline.context import Handler, RequestContext
from kvstore.server.http.responses.response import Response


def with_policies(serve: Handler) -> Handler:
    """Wrap the handler of a batch, so that the level and `w` are final before its idempotency key is looked at."""

    async def apply_and_serve(context: RequestContext) -> Response:
        if context.params.follows_policy:
            context.body = await context.read_body(BATCH_BODY_BYTES_MAX)
            context.apply_policies(_key_use(context, parse_batch(context.body)))
        return await serve(context)

    return apply_and_serve


def _key_use(context: RequestContext, operations: Sequence[ReceivedOperation]) -> KeyUse:
    """Leave out malformed and forbidden operations, which fail alone and must not reveal the policies of their keys."""
    reads, writes, changes = [], [], []
    needs_strong = has_callers_idempotency_key(context.params, context.request.headers)
    permissions = None if context.service.access is None else context.caller.permissions
    for operation in operations:
        if not isinstance(operation, BatchOperation):
            continue
        key, is_get = operation.key.encode(), operation.op == "get"
        if permissions is not None and not permissions.allows(Permission.READ if is_get else Permission.WRITE, key):
            continue
        if is_get:
            reads.append(key)
        else:
            writes.append(key)
        if operation.op in CHANGE_NAMES:
            changes.append(key)
        has_option = not operation.if_match is operation.fence is operation.min is operation.max is UNSET
        needs_strong |= has_option or operation.create is True
    return KeyUse(reads, writes, changes, needs_strong)
