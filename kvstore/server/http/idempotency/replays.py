"""Looks for the idempotency record of a request before the node refuses that request.

Some refusals depend on the node's settings or state: the value limit, the default consistency level, the number of
replicas, a full disk. The first attempt may have been applied at another node, or before a restart. So when a request
with an Idempotency-Key meets such a refusal, it runs a second time without those checks. That run writes nothing: it
only reads the record and returns the first response. If there is no record, the refusal stands.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReadRequest
from kvstore.errors import KvstoreError
from kvstore.server.http.backend import await_outcome
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import Response, warn_of_earlier_attempt

LOOKUP_SHARE = 0.25
"""The share of the request's timeout that one read of the record may take, so that a refusal still comes in time."""

_DELIVERY_OPTIONS = ("consistency", "r", "w")
_BUSY = frozenset({"quorum-unavailable", "overloaded"})
_TEMPORARY = _BUSY | {"disk-full", "not-yet-supported"}
_LASTING = frozenset({"too-large", "needs-strong", "quorum-too-small", "quorum-too-large", "bad-fence", "fenced"})

Serve = Callable[[RequestContext], Awaitable[Response]]


class NoRecord(Exception):
    """No request with this idempotency key has been recorded."""


class Unreadable(Exception):
    """The idempotency record could not be read from a quorum."""


def replaying(serve: Serve) -> Callable[[RequestContext, KvstoreError], Awaitable[Response]]:
    """Make a Route.replay. `serve` must call read_record() and write nothing while visit.is_replay_only is set."""

    async def replay(visit: RequestContext, refusal: KvstoreError) -> Response:
        if visit.has_idempotency_record or not (
            refusal.code in _TEMPORARY or refusal.code in _LASTING or _refuses_key(refusal)
        ):
            raise refusal
        assert visit.route is not None
        topology = visit.service.view.topology
        parameters = visit.route.query_parser
        # A replay cannot show that more replicas than a majority have the write.
        lacks_replicas = refusal.code == "quorum-unavailable" and visit.params.writes_needed > topology.majority
        query = [part for part in visit.query.split("&") if part and part.partition("=")[0] not in _DELIVERY_OPTIONS]
        try:
            visit.params = parameters.parse("&".join(query + ["consistency=strong"] * parameters.has_level), topology.n)
        except KvstoreError:
            raise refusal from None
        # A client library that made the key up knows whether it is retrying, and wants to try another node at once.
        is_automatic = visit.params.idempotency == "auto"
        if is_automatic and refusal.code in _BUSY:
            raise refusal
        visit.has_waited = True
        try:
            answer = await serve(visit)
        except NoRecord:
            raise refusal from None
        except Unreadable:
            if is_automatic and not visit.has_idempotency_record:
                raise refusal from None
            raise warn_of_earlier_attempt(
                refusal, is_unknown=visit.has_idempotency_record or refusal.code not in _TEMPORARY
            ) from None
        except KvstoreError as error:
            if visit.is_fingerprint_compared:
                raise
            raise (warn_of_earlier_attempt(refusal) if visit.has_idempotency_record else refusal) from error
        if lacks_replicas:
            raise warn_of_earlier_attempt(refusal)
        return answer

    return replay


async def read_record(visit: RequestContext, register: bytes) -> ReadOk:
    """Read an idempotency record from a quorum. Raises NoRecord or Unreadable."""
    if not visit.service.budget.try_reserve(visit, register):
        raise Unreadable
    majority = visit.service.view.topology.majority
    timeout_s = visit.params.timeout_s * LOOKUP_SHARE
    found = await await_outcome(
        visit.service.backend.begin_read, ReadRequest(register, Level.STRONG, majority, timeout_s)
    )
    if not isinstance(found, ReadOk):
        raise Unreadable
    if found.record is None or found.record.value is None:
        raise NoRecord
    return found


def _refuses_key(refusal: KvstoreError) -> bool:
    return refusal.code == "bad-parameter" and refusal.fields.get("parameter") == "idempotency"
