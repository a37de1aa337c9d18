"""Builds a command from a request, runs it, and gives the pipeline what it needs of the request."""

from collections.abc import Awaitable, Mapping, Sequence
from itertools import chain
from time import monotonic
from typing import Any

from msgspec.structs import replace

from kvstore.api.idempotency.fingerprints import atomic_write_fingerprint
from kvstore.api.operations import GETSET
from kvstore.cluster.commands.command import ChangeId, Command, Kind, Refused, RetryKey, Submitter
from kvstore.cluster.commands.retries.refusals import RetryRefused
from kvstore.cluster.model.operations import Action, Operations
from kvstore.server.http.access.authorization import secret_from_authorization
from kvstore.server.http.handlers.commands.refusals import problem_of
from kvstore.server.http.handlers.commands.retry_keys import retry_key
from kvstore.server.http.handlers.copies import reject_copy_if_promoted
from kvstore.server.http.parsing.conditions import Preconditions
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext


class RequestSubmitter(Submitter, frozen=True):
    context: RequestContext
    preconditions: Preconditions | None = None
    is_copy: bool = False

    def try_admit(self, key: bytes, action: Action | None = None) -> bool:
        sent = len(getattr(action, "value", None) or b"")
        return not self.is_copy and self.context.service.budget.try_reserve(self.context, key, sent)

    async def admit(self, command: Command) -> None:
        context, budget, operations = self.context, self.context.service.budget, command.operations
        await reject_copy_if_promoted(context)
        context.params = replace(context.params, timeout_s=command.left_s)
        if command.kind is Kind.WRITE or command.is_weak_change:
            left_s = await budget.reserve_key(context, operations[0][0], context.body_bytes)
        else:
            once = command.idempotency_key
            command.rejection, command.sizes, left_s = await budget.reserve_transaction(context, operations, once)
            context.traced_keys = chain((key for key, _ in operations), command.record_keys)
        command.allow(left_s)

    async def reserve(self, keys: Sequence[bytes]) -> Mapping[bytes, int]:
        return (await self.context.service.budget.reserve_batch(self.context, keys, self.context.body_bytes))[0]

    def fingerprint(self, command: Command) -> bytes:
        headers = None if (given := self.preconditions) is None else (given.match, None, given.none_match)
        return atomic_write_fingerprint(command.operations, headers)

    def secret(self, key: RetryKey) -> str:
        request = self.context.request
        if key.is_request_id and request.raw_path.startswith(GETSET.path):
            return ""  # A request id does not depend on the token, so its retry may come with a renewed one.
        return secret_from_authorization(request.headers.get("Authorization", ""))

    def on_strong(self) -> None:
        self.context.upgrade_to_strong()

    def on_wait(self) -> None:
        self.context.exclude_from_latency()

    def on_record(self) -> None:
        self.context.idempotency.has_record = True

    async def pause(self, seconds: float) -> None:
        await self.context.pause(seconds)


def command_of(
    context: RequestContext, kind: Kind, operations: Operations, preconditions: Preconditions | None = None
) -> Command:
    """Return the command of an atomic operation or a transaction. Raises BadRequest."""
    params, submitter = context.params, RequestSubmitter(context, preconditions)
    options = params.level, params.writes_needed, params.timeout_s, context.author
    command = Command(kind, operations, *options, submitter, retry_key(context))
    command.session = sessions.attach(context)
    command.condition_for = None if preconditions is None else preconditions.condition_for
    if params.change_id:
        upload_s = monotonic() - context.started_s
        retry_after_s = None if params.retry_after_ms is None else params.retry_after_ms / 1000 + upload_s
        command.change_id = ChangeId(params.change_id, retry_after_s, params.retry_at == context.service.address)
    return command


async def run(context: RequestContext, command: Command) -> Any:
    """Return the outcome of a command. Raises Problem."""
    return await explained(context, context.service.cluster.pipeline.run(command))


async def explained[T](context: RequestContext, work: Awaitable[T]) -> T:
    """Await the pipeline, and convert its refusals to HTTP errors."""
    try:
        return await work
    except (Refused, RetryRefused) as refusal:
        raise problem_of(context, refusal) from None
