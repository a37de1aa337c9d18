"""HttpStore: a cluster as a Store. Each method says what its call is, and reads the answer."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any
from urllib.parse import quote
from weakref import WeakKeyDictionary

import orjson
from msgspec import convert

from kvstore.addresses import parse_endpoints
from kvstore.client import values
from kvstore.client.arguments import bytes_of
from kvstore.client.credentials import NOBODY, Credentials
from kvstore.client.over_http import answers
from kvstore.client.over_http.answers import Reader, Result, error_of_fields
from kvstore.client.over_http.connections import NodeAnswer
from kvstore.client.over_http.nodes import AppliedBefore, Nodes, Request
from kvstore.client.store import CALLER, TIMEOUT_S, Results, Terms
from kvstore.durations import duration_text
from kvstore.errors import BadRequest, ConditionFailed, LockLost, VersionMismatch
from kvstore.limits import DEFAULT_CONTENT_TYPE
from kvstore.paths import BATCH, HELD_LOCKS, LISTING, key_path

LOCKS_PAGE = "1000"
"""The most that a node lists at once."""
_JSON = {"Content-Type": "application/json"}


class HttpStore:
    """The nodes at these addresses. The methods are described in client/store.py."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        credentials: Credentials = NOBODY,
        *,
        timeout_s: float = TIMEOUT_S,
        source: random.Random | None = None,
        routing: bool = True,
        may_repeat: bool = False,
    ) -> None:
        """routing: see connect(). may_repeat: whether it does no harm when a write of a key is applied twice.

        Raises what Nodes do.
        """
        self._endpoints, self._credentials = parse_endpoints(endpoints, credentials.scheme), credentials
        self._nodes = Nodes(self._endpoints, credentials, routing=routing, source=source)
        self.timeout_s, self._routing, self._may_repeat = timeout_s, routing, may_repeat
        self._turns: WeakKeyDictionary[object, tuple[str, int]] = WeakKeyDictionary()
        """By caller: the key at which another wrote before him, and what he was told for his next try there."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as what it was made of, for a process that is given it: connections are each process's own."""
        made_so = partial(HttpStore, timeout_s=self.timeout_s, routing=self._routing, may_repeat=self._may_repeat)
        return made_so, (self._endpoints, self._credentials)

    async def open(self) -> None:
        """Nothing is sent before the first call."""
        self._nodes.open()

    async def close(self) -> None:
        """Closes the connections."""
        await self._nodes.close()

    # -- keys and values -------------------------------------------------------------------------------------------

    async def read(self, what: values.Get, terms: Terms) -> values.Value | None:
        """The value; None where there is none."""
        request = request_of(what, _query(terms))
        return await self._found(request, terms.timeout_s, lambda answer: answers.value_of(what.key, answer))

    async def write(self, what: values.Put | values.Delete, terms: Terms) -> values.Written:
        """Puts or deletes."""
        request = request_of(what, _query(terms), may_repeat=self._may_repeat)
        if "If-Match" not in request.headers:
            return await self._answered(request, terms.timeout_s, answers.written_of)
        caller = CALLER.get() or asyncio.current_task()
        key, turn = self._turns.pop(caller, ("", 0))
        request = replace(request, headers={**request.headers, "KV-Turn": str(turn if key == what.key else 0)})
        try:
            return await self._answered(request, terms.timeout_s, answers.written_of)
        except VersionMismatch as error:
            self._turns[caller] = what.key, error.fields.get("turn", 0)
            raise

    async def page(self, prefix: str, after: str | None, limit: int, terms: Terms, *, with_values: bool) -> values.Page:
        """A part of the keys with this prefix."""
        query = _query(terms, prefix=prefix or None, values="true" if with_values else None, after=after, limit=limit)
        return await self._answered(Request("GET", LISTING, query), terms.timeout_s, answers.page_of)

    async def batch(self, operations: Sequence[values.Operation], terms: Terms) -> Results:
        """One result for each, in order."""
        only_reads = all(isinstance(operation, values.Get) for operation in operations)
        body = orjson.dumps({"operations": [answers.operation_json(operation) for operation in operations]})
        request = Request("POST", BATCH, _query(terms), _JSON, body, may_repeat=only_reads)
        return await self._answered(
            request, terms.timeout_s, lambda answer: _results_of(operations, answer), only_reads
        )

    # -- locks -----------------------------------------------------------------------------------------------------

    async def acquire(
        self, name: str, *, owner: str, ttl_s: float, wait_s: float, permits: int, timeout_s: float | None
    ) -> values.Lease:
        """Takes the lock. When the call is cancelled its connection closes, and the cluster passes it over.

        A wait that breaks off, as when its node dies, is begun again at the end of the line. If the lock had been
        granted just then, nobody has that token: the second wait lasts until that lease is over, and harms nobody.
        """
        asked: dict[str, Any] = {"owner": owner, "ttl": duration_text(ttl_s)}
        if permits != 1:
            asked["permits"] = permits

        def body(wait_left_s: float) -> bytes:
            return orjson.dumps({**asked, "wait": duration_text(wait_left_s)})

        request = Request("POST", _path("locks", name), {}, _JSON, body, may_repeat=wait_s > 0, wait_s=wait_s)
        told = {"name": name, "ttl": ttl_s}
        return await self._answered(request, timeout_s, lambda answer: convert({**answer.json(), **told}, values.Lease))

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Begins the lease anew."""
        body = orjson.dumps({"token": token})
        request = Request("PUT", _path("locks", name), {}, _JSON, body, may_repeat=True)
        await self._answered(request, timeout_s, lambda answer: convert(answer.json()["fence"], int))

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Gives the lock back. Refused as lost once an answer was lost, it was given back by that."""
        headers = {"KV-Lock-Token": token}
        request = Request("DELETE", _path("locks", name), {}, headers, may_repeat=True, done_if=LockLost)
        with suppress(AppliedBefore):
            await self._answered(request, timeout_s, lambda answer: convert(answer.json()["fence"], int))

    async def lock_info(self, name: str, *, timeout_s: float | None) -> values.LockInfo | None:
        """The lock as it stands; None where nobody holds it."""
        request = Request("GET", _path("locks", name))
        return await self._found(request, timeout_s, lambda answer: answers.lock_info_of(answer.json()))

    async def locks(self, prefix: str, *, timeout_s: float | None) -> list[values.LockInfo]:
        """All locks with this prefix that somebody holds."""
        found: list[values.LockInfo] = []
        after: str | None = None
        while True:
            query = _query(Terms(), prefix=prefix or None, after=after, limit=LOCKS_PAGE)
            infos, after = await self._answered(Request("GET", HELD_LOCKS, query), timeout_s, answers.lock_infos_of)
            found += infos
            if after is None:
                return found

    # -- votes -----------------------------------------------------------------------------------------------------

    async def propose(self, name: str, candidate: str, value: Any, *, timeout_s: float | None) -> values.Decision:
        """Decides the vote if nobody has. Proposing the same again after a lost answer does no harm."""
        body = orjson.dumps({"candidate": candidate, "value": value})
        request = Request("POST", _path("votes", name), {}, _JSON, body, may_repeat=True)
        return await self._answered(request, timeout_s, answers.decision_of)

    async def decision(self, name: str, *, timeout_s: float | None) -> values.Decision | None:
        """What the vote decided; None while nothing is."""
        return await self._found(Request("GET", _path("votes", name)), timeout_s, answers.decision_of)

    async def _answered(
        self, request: Request, timeout_s: float | None, reader: Reader[Result], is_read: bool = False
    ) -> Result:
        """is_read: of a request that changes nothing although its method may."""
        answer = await self._nodes.ask(request, self.timeout_s if timeout_s is None else timeout_s)
        return answers.read(answer, reader, is_read=is_read or request.is_read)

    async def _found(self, request: Request, timeout_s: float | None, reader: Reader[Result]) -> Result | None:
        """The same of what may not be there; None then."""
        try:
            return await self._answered(request, timeout_s, reader)
        except BadRequest as error:
            if error.code in ("not-found", "not-held"):
                return None
            raise


def request_of(operation: values.Operation, query: Mapping[str, str], *, may_repeat: bool = False) -> Request:
    """What reads or writes one key."""
    path, headers = key_path(operation.key), answers.conditions(operation)
    if isinstance(operation, values.Get):
        return Request("GET", path, query, headers)
    # Over one version it is made once at most, however often it is sent: that version is gone for good then.
    may_repeat = may_repeat or (isinstance(operation.if_match, str) and operation.if_match != "*")
    if isinstance(operation, values.Delete):
        return Request("DELETE", path, query, headers, may_repeat=may_repeat, unknown_if=ConditionFailed)
    headers["Content-Type"] = operation.content_type or DEFAULT_CONTENT_TYPE
    body, ttl_s = bytes_of(operation.value), operation.ttl
    return Request("PUT", path, query, headers, body, may_repeat, ttl_s=ttl_s, unknown_if=ConditionFailed)


def _results_of(operations: Sequence[values.Operation], answer: NodeAnswer) -> Results:
    receipt = answers.receipt_of(answer.headers)
    results: Results = []
    for operation, result in zip(operations, answer.json()["results"], strict=True):
        is_read = isinstance(operation, values.Get)
        if result["status"] < 400:
            results.append(answers.result_of(operation, result, receipt))
        elif is_read and result["status"] == 404:
            results.append(None)
        else:
            results.append(error_of_fields(result["status"], result, {}, is_read))
    return results


def _path(kind: str, name: str) -> str:
    return f"/v1/{kind}/{quote(name, safe='/')}"


def _query(terms: Terms, **more: str | int | None) -> dict[str, str]:
    told = {**more, "consistency": terms.consistency, "r": terms.r, "w": terms.w}
    return {name: str(value) for name, value in told.items() if value is not None}
