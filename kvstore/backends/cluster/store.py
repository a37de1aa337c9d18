"""HttpStore, the implementation of the Store interface for a cluster. Each method builds a request and decodes the
response.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode
from weakref import WeakKeyDictionary, finalize

import msgspec
import orjson
from msgspec import convert
from msgspec.structs import replace

from kvstore import values
from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.parsers.addresses import is_behind_proxy, parse_endpoints
from kvstore.api.parsers.durations import duration_text
from kvstore.api.paths import BATCH, CLUSTER, EXEMPT_POLICIES, HELD_LOCKS, LISTING, WHOAMI, is_generated_key
from kvstore.api.rules import validation
from kvstore.backends.cluster.bulk_nodes import BulkNodes
from kvstore.backends.cluster.encoding import responses, sessions
from kvstore.backends.cluster.encoding.requests import (
    JSON,
    query_of,
    read_query_of,
    request_of,
    with_change_id,
    with_idempotency_key,
)
from kvstore.backends.cluster.encoding.responses import ResponseDecoder
from kvstore.backends.cluster.locks import HttpLocks
from kvstore.backends.cluster.nodes import Nodes, Request, rejects_idempotency_key
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.watch_progress import ProgressRequests
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.backends.events import EventBatch, Freshness
from kvstore.backends.store import TIMEOUT_S, BatchResults, CallOptions, LeaderReport, PageCount, StoreIdentity
from kvstore.cluster.model.locks.outcomes import BreakResult
from kvstore.errors import (
    BadRequest,
    KvstoreError,
    NotAllowed,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    ReadFailed,
    VersionMismatch,
)
from kvstore.scheduling import waits
from kvstore.scheduling.cleanups import Cleanups

if TYPE_CHECKING:
    from kvstore.backends.cluster.listing import HttpPageReader
    from kvstore.backends.cluster.pool.known_members import KnownMembers
    from kvstore.backends.copy_state import CopyState
    from kvstore.backends.history import HistoryStore
    from kvstore.cluster.model.usage import UsagePage, UsageQuery

LOCKS_PAGE_SIZE = "1000"
"""The number of locks to request per page, which is the most that a node returns."""
_CHANGES = (values.Incr, values.Append, values.Patch)
_ORDERED_CHANGES = (values.Append, values.Patch)
"""The changes whose order matters, so that the weak ones of a client stay at one node."""


class HttpStore:
    """A Store that keeps its data in a kvstore cluster. kvstore/backends/store.py documents the methods in full."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        credentials: Credentials = NO_CREDENTIALS,
        *,
        timeout_s: float = TIMEOUT_S,
        routing: bool = True,
        idempotent: bool = True,
        may_repeat: bool = False,
        retry: bool = True,
        follow_members: bool = False,
        known_members: KnownMembers | None = None,
        is_bulk: bool = False,
    ) -> None:
        """Create a store for the nodes at these endpoints. No connection is made yet.

        Args:
            endpoints: The addresses of one or more nodes.
            credentials: The token and the TLS files.
            timeout_s: The default timeout of a call, including its retries.
            routing: Whether to send each request to a node that can serve it without forwarding.
            idempotent: Whether to generate an idempotency key for strong writes, which makes them safe to retry.
            may_repeat: Whether the caller accepts that a write of a key may be applied twice. If so, writes are
                retried without an idempotency key.
            retry: Whether to try a failed node again until the deadline, instead of trying each node once.
            follow_members: Whether to use the addresses that the members advertise, and follow membership changes.
                It has no effect if an endpoint has a path.
            known_members: What a pickled store had learned about the members.
            is_bulk: Whether the calls make up one transfer, which waits for a rate limit while it makes progress.

        Raises:
            ValueError: An endpoint is invalid, or a credentials file is unusable.
        """
        self._endpoints = parse_endpoints(endpoints, credentials.default_scheme)
        self._credentials = credentials
        nodes_class = BulkNodes if is_bulk else Nodes
        self._nodes = nodes_class(self._endpoints, credentials, routing=routing, retry=retry)
        follow_members = follow_members and not is_behind_proxy(self._endpoints)
        if follow_members:  # The background task must end if the application drops the client without closing it.
            finalize(self, self._nodes.follow_members(known_members).stop)
        self.works_between_calls = follow_members
        self.timeout_s = timeout_s
        self._routing = routing
        self._may_repeat = may_repeat
        self._idempotent = idempotent and not may_repeat
        self.cleanups = Cleanups()
        self._locks = HttpLocks(self._nodes, self.cleanups, idempotent=self._idempotent)
        self._queue_tickets: WeakKeyDictionary[object, tuple[str, int]] = WeakKeyDictionary()
        """For each caller, the key of its last failed compare-and-set, and the node's ticket for the retry.

        The ticket keeps the caller's place among the clients that compete to update that key.
        """

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the store's settings and the known members, because each process needs its own connections."""
        constructor = partial(
            HttpStore,
            timeout_s=self.timeout_s,
            routing=self._routing,
            idempotent=self._idempotent,
            may_repeat=self._may_repeat,
            retry=self._nodes.retry,
        )
        if (follower := self._nodes.follower) is not None:
            constructor = partial(constructor, follow_members=True, known_members=follower.known)
        return constructor, (self._endpoints, self._credentials)

    def identity(self) -> StoreIdentity:
        credentials = self._credentials
        return StoreIdentity(tuple(sorted(set(self._endpoints))), credentials.token_file or credentials.token)

    async def permissions(self) -> list[str]:
        """Return the permissions of the access token, such as `read:app/`."""
        token = await self._nodes.get_json(WHOAMI, timeout_s=self.timeout_s)
        return list(token["allow"])

    async def replica_count(self) -> int:
        return int((await self._nodes.get_json(CLUSTER, timeout_s=self.timeout_s))["n"])

    async def open(self) -> None:
        """Prepare the store for use on the running event loop. Nothing is sent before the first call."""
        self._nodes.open()
        self._progress_requests = ProgressRequests(self._nodes)
        self.cleanups.open(self._nodes.stop_background_requests)

    async def close(self) -> None:
        """Close the connections, after releasing any locks that cancelled requests may have acquired."""
        try:
            await self.cleanups.close()
        finally:
            await self._nodes.close()

    def close_blocking(self) -> None:
        """Close the connections that blocking calls have used."""
        self._nodes.blocking.close()

    # -- keys and values -------------------------------------------------------------------------------------------

    async def read(self, operation: values.Get, options: CallOptions) -> values.Value | None:
        """Return the value of a key, or None if the key does not exist."""
        if options.follows_change:
            options = sessions.following_change(options, operation.key)
        request = request_of(operation, options)
        decoder = partial(responses.value_of, operation.key)
        return await _none_if_missing(self._send_in_session([operation.key], request, options, decoder))

    async def exists(self, key: str, options: CallOptions) -> bool:
        """Return True if the key exists.

        The request is a conditional GET that omits the value. A HEAD request would get no details in an error response.
        """
        request = replace(request_of(values.Get(key), options), headers={"If-None-Match": "*"})
        pending = self._send_in_session([key], request, options, lambda response: response.headers["KV-Receipt"])
        return bool(await _none_if_missing(pending))

    async def write(self, operation: values.Put | values.Delete, options: CallOptions) -> values.Written:
        """Put or delete one key."""
        if options.is_renewal and isinstance(operation, values.Put):
            return await self._renew_key(operation, options)
        return await self._send_write(operation, options, responses.written_of)

    async def _renew_key(self, put: values.Put, options: CallOptions) -> values.Written:
        """Write a key's value again. Once the token has met a rate limit, send a touch, which the limit lets pass.

        Until then the request is a put, because the nodes of the oldest release have no touch. The put of a
        registration needs no KV-Renewal, which would keep it from sharing a request, because it has a mark of its own.
        """
        as_put = replace(options, is_renewal=not options.is_registration)
        if self._nodes.last_rate_limit is None:
            try:
                return await self._send_write(put, replace(as_put, waits_for_rate_limit=False), responses.written_of)
            except Overloaded as error:
                if not is_rate_limited(error):
                    raise
        with suppress(NotFound):
            touch = values.Touch(put.key, put.ttl, put.if_match, put.fence)
            return await self._send_write(touch, options, responses.written_of)
        return await self._send_write(put, as_put, responses.written_of)

    async def edit(self, operation: values.AtomicUpdate, options: CallOptions) -> Any:
        """Apply an atomic operation, such as an increment or an append, to one key."""
        send = partial(self._send_write, operation, decoder=partial(_atomic_result, operation))
        return await (_at_default_level(send, options) if isinstance(operation, _CHANGES) else send(options))

    async def _send_write[Result](
        self, operation: values.TxnStep, options: CallOptions, decoder: ResponseDecoder[Result]
    ) -> Result:
        """Send a write of one key.

        If the caller's previous compare-and-set on this key failed, send the ticket from that response. The ticket
        keeps the caller's place among the clients that compete to update the key.
        """
        request = request_of(operation, options, may_repeat=self._may_repeat)
        request = with_idempotency_key(request, options, generate=self._idempotent)
        if isinstance(operation, _CHANGES):
            request = replace(request, needs_level=_needs_level(options))
            request = with_change_id(request, options)
            if request.change_id is not None and isinstance(operation, _ORDERED_CHANGES):
                request = replace(request, has_weak_append=True)
            if request.change_id is not None:
                decoder = self._noting_changes([operation.key], decoder)
        if self._nodes.recent_changes and request.change_id is None:
            request = self._after_changes(request, [operation])
        if "If-Match" not in request.headers:
            return await self._send_in_session([operation.key], request, options, decoder)
        caller = waits.caller()
        key, ticket = self._queue_tickets.pop(caller, ("", 0))
        request = replace(request, headers={**request.headers, "KV-Turn": str(ticket if key == operation.key else 0)})
        try:
            return await self._send_in_session([operation.key], request, options, decoder)
        except VersionMismatch as error:
            self._queue_tickets[caller] = operation.key, error.fields.get("turn", 0)
            raise

    def _noting_changes[Result](self, keys: Sequence[str], decoder: ResponseDecoder[Result]) -> ResponseDecoder[Result]:
        """Return a decoder that also remembers which node took the weak changes of these keys."""

        def decode(response: NodeResponse) -> Result:
            self._nodes.recent_changes.note(keys, response.endpoint)
            return decoder(response)

        return decode

    def _after_changes(self, request: Request, steps: Sequence[object]) -> Request:
        """Direct a request to the node that recently took a weak change of a key that the request overwrites."""
        written = (step.key for step in steps if isinstance(step, values.Delete | values.Put | values.Patch))
        endpoint = self._nodes.recent_changes.endpoint_for_keys(written)
        return request if endpoint is None else replace(request, outbox_endpoint=endpoint)

    async def txn(
        self, compare: Sequence[values.Compare], steps: Sequence[values.TxnStep], options: CallOptions
    ) -> list[Any]:
        """Run a transaction, which applies all of its operations or none. Return one result per operation."""
        from kvstore.backends.cluster.encoding.operation_bodies import transaction_of  # noqa: PLC0415 - for a fast CLI start

        request = self._after_changes(transaction_of(compare, steps, options), steps)
        only_reads = request.may_repeat
        keys = [comparison.key for comparison in compare] + [step.key for step in steps]
        request = with_idempotency_key(request, options, generate=self._idempotent and not only_reads)
        try:
            return await self._send_in_session(keys, request, options, partial(_txn_results, steps))
        except OutcomeUnknown as error:
            if not only_reads:
                raise
            _raise_refusal_of_retry(error)
            raise ReadFailed("Read failed: no response to the read-only transaction. It is safe to retry.") from error

    async def count_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        """Count one page of the keys with this prefix. Return the count and the key after which to continue."""
        return await self.page_reader(options).count(prefix, after)

    async def usage_page(self, query: UsageQuery, *, timeout_s: float | None) -> UsagePage:
        from kvstore.backends.cluster.usage import read_usage_page  # noqa: PLC0415 - for a fast CLI start

        return await read_usage_page(self._nodes, query, self._timeout(timeout_s))

    async def delete_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        """Delete one page of the keys with this prefix. Return the count and the key after which the next page starts.

        The request is retried only if it has an idempotency key. Otherwise a delayed attempt could delete keys that
        were written after the call returned.

        The node decides where the page ends, unless the caller has chosen an idempotency key. A repeated call must send
        the same requests as the first call.
        """
        is_chosen = options.idempotency_key is not None and not is_generated_key(options.idempotency_key)
        limit = LIST_LIMIT_MAX if is_chosen else None
        query = query_of(options, prefix=prefix or None, all=None if prefix else "true", after=after, limit=limit)
        endpoint = self._nodes.recent_changes.endpoint_for_prefix(prefix)
        request = Request("DELETE", LISTING, query, is_open_ended=limit is None, outbox_endpoint=endpoint)
        return await self._send_non_atomic(request, options, partial(responses.page_count_of, "deleted"))

    async def page(self, prefix: str, after: str | None, limit: int, options: CallOptions) -> values.ListPage:
        """Return one page of the keys with this prefix."""
        return (await self.page_reader(options).page(prefix, after, limit, is_large=False)).decode()

    def page_reader(self, options: CallOptions) -> HttpPageReader:
        from kvstore.backends.cluster.listing import HttpPageReader  # noqa: PLC0415 - for a fast CLI start

        return HttpPageReader(self._nodes, options, self._timeout(options.timeout_s))

    def changes(
        self, prefix: str, after: str | None, *, with_values: bool, freshness: Freshness | None = None
    ) -> AsyncGenerator[EventBatch]:
        """Stream the changes of the keys with this prefix, and switch to another node if the stream breaks."""
        from kvstore.backends.cluster import watch  # noqa: PLC0415 - imports aiohttp, which is slow

        checks = None if freshness is None else watch.Checks(freshness, self._progress_requests)
        return watch.changes(self._nodes, prefix, after, with_values, self.timeout_s, checks)

    def copy_state(self, prefix: str, timeout_s: float) -> CopyState:
        from kvstore.backends.cluster.copy_state import HttpCopyState  # noqa: PLC0415 - for a fast CLI start

        return HttpCopyState(self._nodes, prefix, timeout_s)

    def reject_writes_if_promoted(self) -> None:
        assert isinstance(self._nodes, BulkNodes)
        self._nodes.is_copy = True

    async def batch(self, operations: Sequence[values.BatchStep], options: CallOptions) -> BatchResults:
        """Run a batch of independent operations, and return one result per operation, in the same order."""
        if any(issubclass(kind, _CHANGES) for kind in set(map(type, operations))):
            return await _at_default_level(partial(self._send_batch, operations), options)
        return await self._send_batch(operations, options)

    async def _send_batch(self, operations: Sequence[values.BatchStep], options: CallOptions) -> BatchResults:
        from kvstore.backends.cluster.encoding import canonical_batch_body  # noqa: PLC0415 - for a fast CLI start

        kinds = set(map(type, operations))
        reads = [issubclass(kind, values.Get) for kind in kinds]
        body = canonical_batch_body.batch_body(operations)
        has_values = any(issubclass(kind, (values.Get, *_CHANGES)) for kind in kinds)
        first_key = operations[0].key.encode() if operations and not has_values else None
        query = read_query_of(options) if all(reads) else query_of(options)
        request = Request("POST", BATCH, query, JSON, body, may_repeat=all(reads), routing_key=first_key)
        if _needs_level(options) and any(issubclass(kind, _CHANGES) for kind in kinds):
            request = replace(request, needs_level=True)
        if options.exempt_policies:
            prefixes = urlencode({"prefix": options.exempt_policies}, doseq=True)
            request = replace(request, headers={**JSON, EXEMPT_POLICIES: prefixes})
        if request.is_weak and any(issubclass(kind, _ORDERED_CHANGES) for kind in kinds):
            request = replace(request, has_weak_append=True)
        # A batch with reads gets no generated idempotency key, because the node would have to store the response, with
        # up to 16 MiB of values.
        decoder: ResponseDecoder[BatchResults] = partial(responses.batch_results_of, operations)
        if request.is_weak and any(issubclass(kind, _CHANGES) for kind in kinds):
            decoder = self._noting_changes([each.key for each in operations if isinstance(each, _CHANGES)], decoder)
        request = self._after_changes(request, operations)
        if (session := options.session) is not None:  # Concurrent calls must not take the room that the batch needs.
            session.reserve_all(
                (each.key.encode(), request.is_weak and isinstance(each, _CHANGES)) for each in operations
            )
            request, decoder = sessions.with_state(session, request), sessions.merging(session, decoder)
        try:
            return await self._send_non_atomic(request, options, decoder, generate_key=not any(reads))
        except OutcomeUnknown as error:
            if not all(reads):
                raise
            _raise_refusal_of_retry(error)
            detail = "Read failed: no node completed the batch of reads. Nothing was changed. Try again."
            raise ReadFailed(detail, status=error.status) from error

    async def _send_non_atomic[Result](
        self, request: Request, options: CallOptions, decoder: ResponseDecoder[Result], generate_key: bool = True
    ) -> Result:
        """Send a batch or a prefix delete.

        A node may reject the caller's idempotency key because it cannot guarantee to deduplicate the request. In that
        case, send the request again with the key as a best effort, and do not retry automatically if the response is
        lost.
        """
        send = partial(self._send, timeout_s=options.timeout_s, decoder=decoder, is_read=request.may_repeat)
        try:
            return await send(with_idempotency_key(request, options, generate=generate_key and self._idempotent))
        except BadRequest as error:
            if options.idempotency_key is None or not rejects_idempotency_key(error):
                raise
        return await send(replace(request, headers={**request.headers, "Idempotency-Key": options.idempotency_key}))

    def history_store(self, timeout_s: float) -> HistoryStore:
        from kvstore.backends.cluster.history import HttpHistory  # noqa: PLC0415 - for a fast CLI start

        return HttpHistory(self._nodes, timeout_s)

    # -- locks -----------------------------------------------------------------------------------------------------

    async def acquire(
        self, name: str, *, owner: str, ttl_s: float, wait_s: float, permits: int, timeout_s: float | None
    ) -> values.LockLease:
        """Acquire a lock. If the call is cancelled or fails, any lease that it may have obtained is released."""
        return await self._locks.acquire(
            name, owner=owner, ttl_s=ttl_s, wait_s=wait_s, permits=permits, timeout_s=self._timeout(timeout_s)
        )

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Renew the lease of a held lock for its full TTL."""
        body = orjson.dumps({"token": token})
        request = Request("PUT", _path("locks", name), {}, JSON, body, may_repeat=True)
        await self._send(request, timeout_s, lambda response: convert(response.json()["fence"], int))

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Release the lock that is held with this lock token."""
        await self._locks.release(name, token, self._timeout(timeout_s))

    async def break_lock(self, name: str, fences: Sequence[int], *, timeout_s: float | None) -> BreakResult:
        """Remove the holders that have these fencing tokens, and raise the lock's fencing token if there were any."""
        body = orjson.dumps({"fences": fences})
        request = Request("POST", _path("break-lock", name), {}, JSON, body, may_repeat=True)
        reply = await self._nodes.send(request, self._timeout(timeout_s))
        return responses.decode_response(reply, lambda reply: convert(reply.json(), BreakResult), is_read=False)

    async def lock_info(self, name: str, *, timeout_s: float | None) -> values.LockInfo | None:
        """Return the current state of a lock, or None if the lock is not held."""
        request = Request("GET", _path("locks", name))
        pending = self._send(request, timeout_s, lambda response: responses.lock_info_of(response.json()))
        return await _none_if_missing(pending)

    def leaders(self, name: str) -> AsyncGenerator[LeaderReport]:
        from kvstore.backends.cluster import observe  # noqa: PLC0415 - imports aiohttp, which is slow

        return observe.leaders(self._nodes, name, self.timeout_s)

    async def locks(self, prefix: str, *, timeout_s: float | None) -> list[values.LockInfo]:
        """Return all held locks whose names start with this prefix."""
        found: list[values.LockInfo] = []
        after: str | None = None
        while True:
            query = query_of(CallOptions(), prefix=prefix or None, after=after, limit=LOCKS_PAGE_SIZE)
            infos, after = await self._send(Request("GET", HELD_LOCKS, query), timeout_s, responses.lock_infos_of)
            found += infos
            if after is None:
                return found

    # -- votes -----------------------------------------------------------------------------------------------------

    async def propose(
        self, name: str, candidate: str, value: Any, *, ttl_s: float | None = None, timeout_s: float | None
    ) -> values.Decision:
        """Propose a candidate for a vote, and return the vote's result. The first proposal wins, so a retry is
        harmless.
        """
        fields = {"candidate": candidate, "value": value}
        if ttl_s is not None:
            fields["ttl"] = duration_text(validation.ttl_ms(ttl_s * 1000) / 1000)
        body = msgspec.json.encode(fields)  # orjson rejects very large integers
        request = Request("POST", _path("votes", name), {}, JSON, body, may_repeat=True)
        return await self._send(request, timeout_s, responses.decision_of)

    async def decision(self, name: str, *, timeout_s: float | None) -> values.Decision | None:
        """Return the result of a vote, or None if the vote is not decided yet."""
        request = Request("GET", _path("votes", name))
        return await _none_if_missing(self._send(request, timeout_s, responses.decision_of))

    def _timeout(self, timeout_s: float | None) -> float:
        return self.timeout_s if timeout_s is None else timeout_s

    async def _send[Result](
        self, request: Request, timeout_s: float | None, decoder: ResponseDecoder[Result], is_read: bool = False
    ) -> Result:
        """Send a request and decode its response. Set `is_read` for a POST request that changes nothing."""
        response = await self._nodes.send(request, self._timeout(timeout_s))
        return responses.decode_response(response, decoder, is_read=is_read or request.is_read)

    def _send_in_session[Result](
        self, keys: Sequence[str], request: Request, options: CallOptions, decoder: ResponseDecoder[Result]
    ) -> Awaitable[Result]:
        """Send a request for these keys. In a read-your-writes session, send the known versions and record new ones."""
        if (session := options.session) is None:
            return self._send(request, options.timeout_s, decoder)

        def record_and_decode(response: NodeResponse) -> Result:
            sessions.note_response(session, keys, response)
            return decoder(response)

        async def send() -> Result:
            try:
                return await self._send(
                    sessions.with_session(session, request, keys), options.timeout_s, record_and_decode
                )
            except KvstoreError as error:
                sessions.note_error(session, keys, error)
                raise

        return send()


def _needs_level(options: CallOptions) -> bool:
    return options.consistency is None and options.idempotency_key is None


async def _at_default_level[Result](send: Callable[[CallOptions], Awaitable[Result]], options: CallOptions) -> Result:
    """Send a request with an increment or an append, as Request.needs_level describes.

    An error without a level comes from the node's own default, which never weakens such a request.
    """
    try:
        return await send(options)
    except BadRequest as error:
        if not (_needs_level(options) and rejects_idempotency_key(error)):
            raise
        level = error.fields.get("consistency", "strong")
    return await send(replace(options, consistency=level))


async def _none_if_missing[Result](pending: Awaitable[Result]) -> Result | None:
    """Await a result, and return None if the key or vote does not exist or the lock is not held."""
    try:
        return await pending
    except BadRequest as error:
        if error.code in ("not-found", "not-held"):
            return None
        raise


def _atomic_result(operation: values.AtomicUpdate, response: NodeResponse) -> Any:
    return responses.atomic_result_of(operation, response.json(), responses.receipt_of(response.headers))


def _txn_results(steps: Sequence[values.TxnStep], response: NodeResponse) -> list[Any]:
    receipt = responses.receipt_of(response.headers)
    return [
        responses.atomic_result_of(step, result, receipt)
        for step, result in zip(steps, response.json()["results"], strict=True)
    ]


def _path(kind: str, name: str) -> str:
    return f"/v1/{kind}/{quote(name, safe='/')}"


def _raise_refusal_of_retry(error: OutcomeUnknown) -> None:
    """Raise the NotAllowed that a retry got, if any. It is final for a read, whatever became of the lost attempt."""
    if isinstance(error.__cause__, NotAllowed):
        raise error.__cause__ from None
