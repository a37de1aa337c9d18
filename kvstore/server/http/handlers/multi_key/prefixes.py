"""Handles DELETE /v1/kv, which deletes all keys that start with a prefix.

For a token with a rate limit, a request deletes one page of at most a second's keys.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.api.limits import PREFIX_DELETE_TIMEOUTS
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.commands import prefix_deletes
from kvstore.cluster.commands.command import Command, Kind
from kvstore.cluster.commands.prefix_deletes import PrefixDelete, PrefixSubmitter
from kvstore.cluster.commands.retries.recorded_responses import Replay
from kvstore.cluster.model.requests import ListOk
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.admission.bulk_pacing import BUSY_STEP_KEYS
from kvstore.server.http.handlers.commands.recorded import quorum_of
from kvstore.server.http.handlers.commands.refusals import not_replicated
from kvstore.server.http.handlers.commands.retry_keys import has_key
from kvstore.server.http.handlers.commands.submitter import explained
from kvstore.server.http.handlers.multi_key.batch import PacedSubmitter
from kvstore.server.http.handlers.multi_key.batch_results import failure_result
from kvstore.server.http.handlers.multi_key.listing import readable_page
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.receipts import batch_receipt
from kvstore.server.http.responses.response import REPLAYED, Response, json_response


class _Submitter(PacedSubmitter, PrefixSubmitter, frozen=True):
    async def page(self, after: bytes, last: bytes | None, limit: int, copies: int, timeout_s: float) -> ListOk:
        context = self.context
        context.reauthenticate()
        context.params = replace(context.params, end="" if last is None else f"{last.decode()}\0", timeout_s=timeout_s)
        return await readable_page(context, after, limit, "deleted", copies)

    def page_keys_max(self) -> int:
        keys = BUSY_STEP_KEYS if self.context.service.overload.bulk.is_busy else prefix_deletes.PAGE_KEYS_MAX
        return min(keys, self.context.caller.rate_per_s or keys)

    def count_page(self, keys: int, is_first: bool) -> None:
        self.context.count_operations(keys + (not is_first))  # The first page uses the request's own count.

    async def admit(self, command: Command) -> None:
        context = self.context
        context.params = replace(context.params, timeout_s=command.left_s)
        command.allow(await context.service.budget.reserve(context, sum((command.sizes or {}).values())))
        if (access := context.service.access) is not None:
            for key, _ in command.operations:
                access.require(context.caller, Permission.WRITE, key)


def _command_of(context: RequestContext) -> PrefixDelete:
    params = context.params
    return PrefixDelete(
        *(Kind.BULK, (), params.level, params.writes_needed, params.timeout_s, context.author, _Submitter(context)),
        prefix=params.prefix.encode(),
        after=params.after.encode(),
        limit=params.limit,
        has_one_page=bool(context.caller.rate_per_s),
        # Without an idempotency key, a client cannot ask for a response that came too late.
        timeouts=PREFIX_DELETE_TIMEOUTS if has_key(context) else 1,
    )


async def delete(context: RequestContext) -> Response:
    """Delete the keys that start with the requested prefix."""
    if not context.params.prefix and not context.params.all:
        raise invalid_parameter(
            "prefix", "the prefix is empty, so nothing was deleted; to delete every key, add all=true"
        )
    await context.read_body(0)
    command = _command_of(context)
    command.started_s = context.started_s
    try:
        if failure := await explained(context, prefix_deletes.delete_prefix(context.service.cluster.pipeline, command)):
            worst: Any = failure_result(context, failure[0], prefix_deletes.DELETE, failure[1])
            raise Problem(worst["code"], worst["detail"], outcome=worst["outcome"], **_policy_field(worst))
    except Problem as problem:
        raise (_interrupted(context, problem, command.deleted) if command.deleted else problem) from None
    finally:
        context.audit_entries = [{"deleted": command.deleted}]
    continuation = {} if command.after is None else {"next": command.after.decode()}
    receipt = batch_receipt(context.service.view, command.level, command.needed)
    return json_response({"deleted": command.deleted, **continuation}, headers=f"KV-Receipt: {receipt}\r\n")


def _interrupted(context: RequestContext, problem: Problem, deleted: int) -> Problem:
    if causes := context.policy_causes():
        causes.explain_outage(problem)
    policy = _policy_field(problem.fields)
    cause = f"It could not meet the policy of the prefix {policy['policy']!r}. " if policy else ""
    bound = "at least " if problem.explicit_outcome == "unknown" else ""
    detail = (
        f"Prefix delete interrupted ({problem.code}): {bound}{deleted:,} keys were deleted, and others may remain. "
        f"{problem.detail if problem.code == 'disk-full' else f'{cause}Send the same request again.'}"
    )
    return Problem("outcome-unknown", detail, outcome="unknown", deleted=deleted, **policy)


def _policy_field(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the field `policy` of an error, or nothing if no policy has caused it."""
    return {"policy": fields["policy"]} if "policy" in fields else {}


async def complete(context: RequestContext, retry: Command, first: Replay) -> Response | None:
    level, needed = quorum_of(first)
    if needed >= retry.needed:
        return None
    command, last = _command_of(context), msgspec.json.decode(first.body).get("next")
    command.deadline_s = retry.deadline_s
    try:
        await prefix_deletes.replicate_deleted(command, level, last and last.encode(), first.version)
    except Problem:
        raise not_replicated(context) from None
    receipt = batch_receipt(context.service.view, level, command.needed)
    return json_response(msgspec.Raw(first.body), headers=f"KV-Receipt: {receipt}\r\n{REPLAYED}")
