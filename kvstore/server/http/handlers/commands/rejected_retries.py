"""Checks whether a request that is about to be rejected is a retry of one that has already succeeded.

Some rejections depend on the node's settings or state: the value size limit, the default consistency level, the number
of replicas, a full disk. The first attempt may have succeeded at another node, or before a restart.

So the node looks for a stored response before it rejects a request with an Idempotency-Key. Each route has a lookup
function for this purpose, which parses the request and reads its idempotency record, and never calls the handler. If
there is no record, the client gets the rejection.
"""

import re
from collections.abc import Awaitable, Callable
from urllib.parse import parse_qs

from kvstore.cluster.commands.retries.refusals import NoRecord, RecordUnreadable, RetryRefused
from kvstore.errors import KvstoreError
from kvstore.server.http.handlers.commands.refusals import problem_of
from kvstore.server.http.handlers.commands.submitter import explained
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import warn_of_earlier_attempt
from kvstore.server.http.responses.response import Response

_DELIVERY_OPTIONS = ("consistency", "r", "w")
_BUSY = frozenset({"quorum-unavailable", "overloaded"})
_TEMPORARY = _BUSY | {"disk-full", "not-yet-supported"}
_PERSISTENT = frozenset({"too-large", "needs-strong", "quorum-too-small", "quorum-too-large", "bad-fence", "fenced"})

Replay = Callable[[], Awaitable[Response]]
"""Compares a request with the record that was found for it, and returns the stored response. Raises Problem if the
record holds an error, is unfinished or belongs to a different request, or if the writes cannot reach the retry's `w`.
"""
Lookup = Callable[[RequestContext], Awaitable[Replay]]
"""Parses a request without the node's own limits, and reads its idempotency record. Raises NoRecord, RecordUnreadable,
or a KvstoreError if the request is invalid.
"""


def replaying(look_up: Lookup) -> Callable[[RequestContext, KvstoreError], Awaitable[Response]]:
    """Return a function that gives a rejected retry the stored response of its first attempt, or else the rejection."""

    async def replay(context: RequestContext, rejection: KvstoreError) -> Response:
        if context.idempotency.has_record or not _may_have_passed_before(rejection):
            raise rejection
        assert context.route is not None
        topology = context.service.view.topology
        parameters = context.route.query_parser
        lacks_replicas = rejection.code == "quorum-unavailable" and context.params.writes_needed > topology.majority
        query = [part for part in context.query.split("&") if part and part.partition("=")[0] not in _DELIVERY_OPTIONS]
        needed = _requested_copies(context.query, topology.n)
        if rejection.code in _TEMPORARY and context.key_use is not None:  # The `w` may come from a policy.
            needed = max(needed, context.params.writes_needed)
        if not lacks_replicas and needed > topology.majority:
            query.append(f"w={needed}")
        try:
            context.params = parameters.parse(
                "&".join(query + ["consistency=strong"] * parameters.has_level), context.service.view.site
            )
        except KvstoreError:
            raise rejection from None
        # A client library that generated the key knows whether it is retrying, and wants to try another node at once.
        is_automatic = context.params.idempotency == "auto"
        if is_automatic and rejection.code in _BUSY:
            raise rejection
        context.exclude_from_latency()
        try:
            stored_response = await explained(context, look_up(context))
        except NoRecord:
            raise rejection from None
        except RecordUnreadable:
            if is_automatic:
                raise rejection from None
            raise warn_of_earlier_attempt(rejection, is_unknown=rejection.code not in _TEMPORARY) from None
        except KvstoreError as error:
            raise (warn_of_earlier_attempt(rejection) if context.idempotency.has_record else rejection) from error
        try:
            response = await stored_response()
        except RetryRefused as refusal:
            raise problem_of(context, refusal) from None
        if lacks_replicas:
            raise warn_of_earlier_attempt(rejection)
        return response

    return replay


def _requested_copies(query: str, n: int) -> int:
    """Return a query's `w` if it is a number or "all", and else 0. The limit is N, which may have been lowered."""
    requested = parse_qs(query).get("w", [""])[0]
    if requested == "all":
        return n
    return min(int(requested), n) if re.fullmatch("[0-9]{1,18}", requested) else 0


def _may_have_passed_before(rejection: KvstoreError) -> bool:
    """Return True if an earlier attempt of the same request may have passed the check that rejects this one."""
    return rejection.code in _TEMPORARY or rejection.code in _PERSISTENT or _rejects_idempotency_key(rejection)


def _rejects_idempotency_key(rejection: KvstoreError) -> bool:
    is_unsupported = rejection.code == "bad-parameter" and rejection.fields.get("parameter") == "idempotency"
    return is_unsupported or "cluster_time_ms" in rejection.fields
