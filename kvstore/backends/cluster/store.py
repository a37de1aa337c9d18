"""HttpStore: a cluster as a Store. Each method says what its call is, and reads the answer."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Iterable, Sequence
from functools import partial
from typing import Any
from urllib.parse import quote
from weakref import WeakKeyDictionary

import msgspec
import orjson
from msgspec import convert
from msgspec.structs import replace

from kvstore import values
from kvstore.api.addresses import parse_endpoints
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.paths import BATCH, COUNT, HELD_LOCKS, LISTING
from kvstore.backends.cluster import responses, sessions
from kvstore.backends.cluster.connections import NodeAnswer
from kvstore.backends.cluster.locks import HttpLocks
from kvstore.backends.cluster.nodes import Nodes, Request, refuses_key
from kvstore.backends.cluster.requests import JSON, keyed, query_of, request_of
from kvstore.backends.cluster.responses import Reader, Result, error_of_fields
from kvstore.backends.credentials import NOBODY, Credentials
from kvstore.backends.events import EventBatch
from kvstore.backends.store import CALLER, TIMEOUT_S, BatchResults, CallOptions, PageCount
from kvstore.errors import BadRequest, KvstoreError, OutcomeUnknown, ReadFailed, VersionMismatch

LOCKS_PAGE = "1000"
"""The most that a node lists at once."""


class HttpStore:
    """The nodes at these addresses. The methods are described in client/store.py."""

    can_start_on_calling_thread = True
    """Once the store is open, a call for keys may start outside the event loop: see client/calling_thread.py."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        credentials: Credentials = NOBODY,
        *,
        timeout_s: float = TIMEOUT_S,
        source: random.Random | None = None,
        routing: bool = True,
        idempotent: bool = True,
        may_repeat: bool = False,
        is_patient: bool = True,
    ) -> None:
        """routing, idempotent: see connect(). may_repeat: whether a write of a key does no harm when applied twice.

        is_patient: see Nodes. Raises what they do.
        """
        self._endpoints = parse_endpoints(endpoints, credentials.scheme)
        self._credentials = credentials
        self._nodes = Nodes(self._endpoints, credentials, routing=routing, is_patient=is_patient, source=source)
        self.timeout_s = timeout_s
        self._routing = routing
        self._may_repeat = may_repeat
        self._idempotent = idempotent and not may_repeat
        self._turns: WeakKeyDictionary[object, tuple[str, int]] = WeakKeyDictionary()
        """By caller: the key at which another wrote before him, and what he was told for his next try there."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as what it was made of, for a process that is given it: connections are each process's own."""
        made_so = partial(
            HttpStore,
            timeout_s=self.timeout_s,
            routing=self._routing,
            idempotent=self._idempotent,
            may_repeat=self._may_repeat,
            is_patient=self._nodes.is_patient,
        )
        return made_so, (self._endpoints, self._credentials)

    async def open(self) -> None:
        """Nothing is sent before the first call."""
        self._nodes.open()
        self._locks = HttpLocks(self._nodes, idempotent=self._idempotent)

    async def close(self) -> None:
        """Close the connections, after the clean-up of cancelled lock requests."""
        try:
            await self._locks.close()
        finally:
            await self._nodes.close()

    # -- keys and values -------------------------------------------------------------------------------------------

    async def read(self, what: values.Get, terms: CallOptions) -> values.Value | None:
        """The value; None where there is none."""
        return await _found(
            self._about([what.key], request_of(what, terms), terms, partial(responses.value_of, what.key))
        )

    async def exists(self, key: str, terms: CallOptions) -> bool:
        """By a GET that leaves the value out: the refusal of a HEAD would not say why."""
        request = replace(request_of(values.Get(key), terms), headers={"If-None-Match": "*"})
        return bool(await _found(self._about([key], request, terms, lambda answer: answer.headers["KV-Receipt"])))

    async def write(self, what: values.Put | values.Delete, terms: CallOptions) -> values.Written:
        """Puts or deletes."""
        return await self._changed(what, terms, responses.written_of)

    async def edit(self, what: values.AtomicUpdate, terms: CallOptions) -> Any:
        """One that depends on the value."""
        return await self._changed(
            what, terms, lambda answer: responses.edited(what, answer.json(), responses.receipt_of(answer.headers))
        )

    async def _changed(self, what: values.TxnStep, terms: CallOptions, reader: Reader[Result]) -> Result:
        request = keyed(request_of(what, terms, may_repeat=self._may_repeat), terms, by_itself=self._idempotent)
        if "If-Match" not in request.headers:
            return await self._about([what.key], request, terms, reader)
        caller = CALLER.get() or asyncio.current_task()
        key, turn = self._turns.pop(caller, ("", 0))
        request = replace(request, headers={**request.headers, "KV-Turn": str(turn if key == what.key else 0)})
        try:
            return await self._about([what.key], request, terms, reader)
        except VersionMismatch as error:
            self._turns[caller] = what.key, error.fields.get("turn", 0)
            raise

    async def txn(
        self, compare: Sequence[values.Compare], steps: Sequence[values.TxnStep], terms: CallOptions
    ) -> list[Any]:
        """All or nothing."""
        from kvstore.backends.cluster.operation_bodies import transaction_of  # noqa: PLC0415 - for a fast CLI start

        request = transaction_of(compare, steps, terms)
        only_reads = request.may_repeat
        keys = [one.key for one in compare] + [step.key for step in steps]
        request = keyed(request, terms, by_itself=self._idempotent and not only_reads)
        try:
            return await self._about(keys, request, terms, partial(_results_of_txn, steps))
        except OutcomeUnknown as error:
            if only_reads:
                raise ReadFailed("No node gave an answer to the transaction. Reading again is safe.") from error
            raise

    async def count_page(self, prefix: str, after: str | None, terms: CallOptions) -> PageCount:
        """Counts a page."""
        request = Request("GET", COUNT, query_of(terms, prefix=prefix or None, after=after, limit=LIST_LIMIT_MAX))
        return await self._answered(request, terms.timeout_s, partial(responses.part_of, "count"))

    async def delete_page(self, prefix: str, after: str | None, terms: CallOptions) -> PageCount:
        """Deletes a page. Only under a key is it sent again: a lost try could delete what is written after the call."""
        query = query_of(
            terms, prefix=prefix or None, all=None if prefix else "true", after=after, limit=LIST_LIMIT_MAX
        )
        return await self._noted(Request("DELETE", LISTING, query), terms, partial(responses.part_of, "deleted"))

    async def page(
        self, prefix: str, after: str | None, limit: int, terms: CallOptions, *, with_values: bool
    ) -> values.ListPage:
        """A part of the keys with this prefix."""
        query = query_of(terms, prefix=prefix or None, values="true" if with_values else None, after=after, limit=limit)
        return await self._answered(Request("GET", LISTING, query), terms.timeout_s, responses.page_of)

    def changes(self, prefix: str, after: str | None, *, with_values: bool) -> AsyncGenerator[EventBatch]:
        """From one node after the other."""
        from kvstore.backends.cluster import watch  # noqa: PLC0415 - it needs aiohttp, which is slow to import

        return watch.changes(self._nodes, prefix, after, with_values, self.timeout_s)

    async def batch(self, operations: Sequence[values.Operation], terms: CallOptions) -> BatchResults:
        """One result for each, in order."""
        from kvstore.backends.cluster.operation_bodies import batch_body  # noqa: PLC0415 - for a fast CLI start

        reads = [isinstance(operation, values.Get) for operation in operations]
        body = batch_body(operations)
        request = Request("POST", BATCH, query_of(terms), JSON, body, may_repeat=all(reads))
        # No random key where it reads: up to 16 MiB of values would be kept with its answer.
        return await self._noted(request, terms, partial(_results_of, operations), by_itself=not any(reads))

    async def _noted(
        self, request: Request, terms: CallOptions, reader: Reader[Result], by_itself: bool = True
    ) -> Result:
        """Of what is not atomic. A node that does not vouch for the caller's key may still heed it: it gets it once."""
        ask = partial(self._answered, timeout_s=terms.timeout_s, reader=reader, is_read=request.may_repeat)
        try:
            return await ask(keyed(request, terms, by_itself=by_itself and self._idempotent))
        except BadRequest as error:
            if terms.idempotency_key is None or not refuses_key(error):
                raise
        return await ask(replace(request, headers={**request.headers, "Idempotency-Key": terms.idempotency_key}))

    # -- locks -----------------------------------------------------------------------------------------------------

    async def acquire(
        self, name: str, *, owner: str, ttl_s: float, wait_s: float, permits: int, timeout_s: float | None
    ) -> values.LockLease:
        """Acquire the lock. If the call is cancelled or fails, a grant that it may have caused is released."""
        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        return await self._locks.acquire(
            name, owner=owner, ttl_s=ttl_s, wait_s=wait_s, permits=permits, timeout_s=timeout_s
        )

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Begins the lease anew."""
        body = orjson.dumps({"token": token})
        request = Request("PUT", _path("locks", name), {}, JSON, body, may_repeat=True)
        await self._answered(request, timeout_s, lambda answer: convert(answer.json()["fence"], int))

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Release the lock."""
        await self._locks.release(name, token, self.timeout_s if timeout_s is None else timeout_s)

    async def lock_info(self, name: str, *, timeout_s: float | None) -> values.LockInfo | None:
        """The lock as it stands; None where nobody holds it."""
        request = Request("GET", _path("locks", name))
        return await _found(self._answered(request, timeout_s, lambda answer: responses.lock_info_of(answer.json())))

    async def locks(self, prefix: str, *, timeout_s: float | None) -> list[values.LockInfo]:
        """All locks with this prefix that somebody holds."""
        found: list[values.LockInfo] = []
        after: str | None = None
        while True:
            query = query_of(CallOptions(), prefix=prefix or None, after=after, limit=LOCKS_PAGE)
            infos, after = await self._answered(Request("GET", HELD_LOCKS, query), timeout_s, responses.lock_infos_of)
            found += infos
            if after is None:
                return found

    # -- votes -----------------------------------------------------------------------------------------------------

    async def propose(self, name: str, candidate: str, value: Any, *, timeout_s: float | None) -> values.Decision:
        """Decides the vote if nobody has. Proposing the same again after a lost answer does no harm."""
        body = msgspec.json.encode({"candidate": candidate, "value": value})  # orjson has no numbers above 64 bits
        request = Request("POST", _path("votes", name), {}, JSON, body, may_repeat=True)
        return await self._answered(request, timeout_s, responses.decision_of)

    async def decision(self, name: str, *, timeout_s: float | None) -> values.Decision | None:
        """What the vote decided; None while nothing is."""
        return await _found(self._answered(Request("GET", _path("votes", name)), timeout_s, responses.decision_of))

    async def _answered(
        self, request: Request, timeout_s: float | None, reader: Reader[Result], is_read: bool = False
    ) -> Result:
        """is_read: of a request that changes nothing although its method may."""
        answer = await self._nodes.ask(request, self.timeout_s if timeout_s is None else timeout_s)
        return responses.read(answer, reader, is_read=is_read or request.is_read)

    async def _about(self, keys: Sequence[str], request: Request, terms: CallOptions, reader: Reader[Result]) -> Result:
        """The same of what may belong to a session."""
        if (session := terms.session) is None:
            return await self._answered(request, terms.timeout_s, reader)

        def noting(answer: NodeAnswer) -> Result:
            sessions.note_answer(session, keys, answer)
            return reader(answer)

        try:
            return await self._answered(sessions.within(session, request, keys), terms.timeout_s, noting)
        except KvstoreError as error:
            sessions.note_refusal(session, keys, error)
            raise


async def _found(answered: Awaitable[Result]) -> Result | None:
    """Of what may not be there; None then."""
    try:
        return await answered
    except BadRequest as error:
        if error.code in ("not-found", "not-held"):
            return None
        raise


def _results_of(operations: Sequence[values.Operation], answer: NodeAnswer) -> BatchResults:
    receipt = responses.receipt_of(answer.headers)
    results: BatchResults = []
    for operation, result in zip(operations, answer.json()["results"], strict=True):
        is_read = isinstance(operation, values.Get)
        if result["status"] < 400:
            results.append(responses.result_of(operation, result, receipt))
        elif is_read and result["status"] == 404:
            results.append(None)
        else:
            results.append(error_of_fields(result["status"], result, {}, is_read))
    return results


def _results_of_txn(steps: Sequence[values.TxnStep], answer: NodeAnswer) -> list[Any]:
    receipt = responses.receipt_of(answer.headers)
    return [
        responses.edited(step, result, receipt) for step, result in zip(steps, answer.json()["results"], strict=True)
    ]


def _path(kind: str, name: str) -> str:
    return f"/v1/{kind}/{quote(name, safe='/')}"
