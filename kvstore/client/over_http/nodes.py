"""Who is asked, when another is, and when a request ends: until a node answers for good, or its one deadline is over.

Any node answers for any key. Which try may follow a failed one depends on what is known of it, and nothing else:

    the node was not reached, or says that     surely not applied: another node is asked, or the same one later, when
    it can't now (429, 503, 507)               it said (Retry-After) or after a pause that grows
    the answer was lost, or says unknown       a read is asked again. A write that may be applied twice without harm
    (504, 500)                                 (renew, release, propose, wait for a lock; over one version, which is
                                               gone for ever once it was replaced) is sent again. Any other write ends
                                               here: it may be applied, now or later, and is never sent a second time
    any other refusal                          is the answer
    nothing is heard for a moment              a read is asked elsewhere, too, and the first answer counts. So is a wait
                                               for a lock once its node may not be there any more. Any other write
                                               waits for as long as the node shows that it is there

A write that bears an Idempotency-Key is applied once however often it is sent, so it is sent again, too. Once a try
of it may have been applied, only a verdict ends the doubt: success, or a condition that failed. Where a node can't take
a key that the caller did not ask for, the write goes there without, and is one like any other.

Each try for a lock names a token of its own. Where its answer is lost that is given back, and the lock asked for anew.

So where there are several nodes, a write goes to one that has just given a sign of life (signs_of_life.py), and has
not said with it that it stops. Which node is the first to be asked is all that routing (kvstore/routing) has a say in.

"Timeouts, retries, and backoff with jitter" (M. Brooker, Amazon Builders' Library, 2019) says why pauses are random.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from msgspec import Struct

from kvstore import request_ids
from kvstore.client.credentials import NOBODY, Credentials
from kvstore.client.over_http.answers import error_of_fields, fields_of, read
from kvstore.client.over_http.connections import READS, Connections, NodeAnswer, current_trace
from kvstore.client.over_http.pipeline import Exchange, Pending, Pipeline
from kvstore.client.over_http.request_ids import Issued, RequestIds
from kvstore.client.over_http.signs_of_life import QUIET_S, SignsOfLife
from kvstore.client.store import TIMEOUT_S
from kvstore.durations import duration_text
from kvstore.errors import (
    ConditionFailed,
    KvstoreError,
    NoNodeReachable,
    NotAllowed,
    NotApplied,
    OutcomeUnknown,
    Overloaded,
    ReadFailed,
    ReadTimedOut,
    Unavailable,
    VersionLost,
)
from kvstore.limits import TTL_S_MIN
from kvstore.paths import (
    APPEND,
    BATCH,
    CLUSTER,
    COUNT,
    GETSET,
    INCR,
    KEYS,
    LISTING,
    LIVE,
    LOCKS,
    RANDOM_KEY,
    TOUCH,
    TXN,
)
from kvstore.shared_calls import Call

if TYPE_CHECKING:  # placement brings the engines with it, and a command that sends one request needs neither
    from kvstore.routing.route import Destination
    from kvstore.routing.table import Router

REQUESTS_MAX = 128
"""Of one client under way at once, without those that wait for a lock: more would only queue in the nodes."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 1.0
"""Before a node that could not help is asked again. A cluster routes around a lost node within a second or so."""
DOUBLINGS_MAX = 16
"""The pause is at its longest well before this many failures. Without a limit, the power would overflow a float."""
MARGIN_SHARE, MARGIN_S_MAX = 0.1, 0.5
"""How much less time a node is given than is left, so that its answer still gets here."""
NODE_TIMEOUT_S_MAX = 60.0
"""No node takes more."""
IN_LINE_S = 1.0
"""A wait for a lock that breaks off sooner is no sign that anybody keeps a line for us."""
WAITED_S_MIN = 0.05
"""A shorter wait is not reported to the node: the request is new, and joins the end of the lock's queue."""
GIVE_BACK_S = 2.0
"""For what a lost try may have been granted; else its lease frees it, only later."""
LEFT_S_MIN = 0.005
"""With less time no try is begun: its answer could not be here in time."""
KEYED_TRY_S_MIN = 1.0
"""The time of a write that bears a key is not split any further: a try that is cut short only makes doubt."""
PLAIN_S = 2.0
"""So long a node that refused an optional key is sent none with writes of that kind: its reason may pass."""
PAGE_QUIET_S = 2.0
"""So long a page that is in no hurry is asked of one node alone: busy nodes would else each do the same work."""
QUICK_TIMEOUT_S_MIN = 0.5
"""A pipelined request has no timer of its own at first, so it needs this much time."""
LOOK_TIMEOUT_S = 5.0
MISDIRECTED = 421
"""Whoever listens there is not who was meant, and has done nothing (RFC 9110, 15.5.20): so a node's peer port says."""
_SHORT_REQUESTS = (KEYS, INCR, APPEND, TOUCH, GETSET, TXN, LOCKS)
_ASK_ELSEWHERE_NEXT = frozenset({503, 504, 507})  # it may be the node that is cut off or full, not the cluster

_IN_WORDS: dict[type[KvstoreError], str] = {
    NoNodeReachable: "No node could be reached, so nothing was applied: {}.",
    ReadFailed: "No node gave an answer: {}. Reading again is safe.",
    ReadTimedOut: "No node gave an answer in time: {}. Reading again is safe.",
    OutcomeUnknown: "It was sent and its answer never came, so it may be applied: {}. Read before you repeat it.",
}
"""Of what no node said. {}: each that was tried, and why it gave no answer."""

log = logging.getLogger("kvstore.client")


class Request(Struct, frozen=True):
    """What to ask."""

    method: str
    path: str
    """Percent-encoded, see key_path."""
    query: Mapping[str, str] = {}
    headers: Mapping[str, str] = {}
    body: bytes | Callable[[float], bytes] = b""
    """A function makes it anew for each try, of the seconds that are left to wait for a lock."""
    may_repeat: bool = False
    """Whether a write does no harm when it is applied twice."""
    wait_s: float = 0.0
    """How long the node may wait for a lock before it answers, apart from the timeout."""
    ttl_s: float | None = None
    """How long the value lasts from now on, however many tries it takes to write it."""
    only: str | None = None
    """The one node to ask."""
    is_timed: bool = True
    """Whether nodes are told how long they may try; a few requests have no such parameter."""
    done_if: type[KvstoreError] | None = None
    """A refusal that, after a lost answer, says that the lost one was applied: ask() raises AppliedBefore then."""
    unknown_if: type[KvstoreError] | None = None
    """A refusal that, after a lost answer, may be due to the lost one: ask() raises OutcomeUnknown then."""
    idempotency_key: str | None = None
    is_key_optional: bool = False
    """The key is random, and nobody asked for it."""
    may_have_id: bool = False
    """Whether a request id may replace the optional key. That makes the write cheaper: see request_ids.py."""
    give_back: Callable[[str, float], Awaitable[bool]] | None = None
    """Releases the lock token of a try whose response was lost, within the given seconds. Returns whether it did."""
    lock_tokens: dict[str, NodeAnswer | None] | None = None
    """If set, each try names a new lock token. Tokens that may hold the lock are left here, with their responses."""
    waiting_since_s: float | None = None
    """When the caller began to wait for the lock, by the event loop's clock. It decides the place in the queue."""

    @property
    def is_read(self) -> bool:
        """Whether it changes nothing."""
        return self.method in READS


class AppliedBefore(Exception):
    """An answer was lost, and the refusal of the next try says that the lost one was applied."""


class Nodes:
    """The nodes at some addresses. Use them on one event loop; an async context manager."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        credentials: Credentials = NOBODY,
        *,
        routing: bool = False,
        is_patient: bool = True,
        source: random.Random | None = None,
    ) -> None:
        """routing: whether a request begins at the node that spares the others work. is_patient: whether nodes that
        could not help are asked again while there is time; else each is asked once.

        Raises what Connections do.
        """
        self._connections = Connections(endpoints, credentials)
        self.endpoints, self.stream = self._connections.endpoints, self._connections.stream
        self.is_patient, self.random = is_patient, source or random.Random()
        self._routing = routing and len(self.endpoints) > 1
        self._router: Router | None = None
        self._preferred = 0
        self.was_reached = False
        """Whether a node was ever found at these addresses. From then on, a failure means an outage and not a typo."""
        self.stopping: set[str] = set()
        """The endpoints whose last answer said so: their connections may close under a request."""
        self.plain_until_s: dict[tuple[object, ...], float] = {}
        """By endpoint and kind of write: see PLAIN_S."""

    async def __aenter__(self) -> Nodes:
        self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def open(self) -> None:
        """For who can't use `async with`: on the loop that requests will run on, before the first.

        Anew for another loop, where the one before has ended or is a parent process's.
        """
        self._connections.open()
        self.life = SignsOfLife(self._why_silent)
        self.ids = RequestIds()
        self.pipeline = Pipeline(self._connections, self.ids.note_time)
        self._connections.adopt(self.pipeline.close)
        self._router = None
        if self._routing:
            from kvstore.routing.table import Router  # noqa: PLC0415

            self._router = Router(self.endpoints, self._overview)
        self._room = asyncio.Semaphore(REQUESTS_MAX)

    async def close(self) -> None:
        """Closes the connections; requests under way fail."""
        if self._connections.are_of_this_loop:
            if self._router is not None:
                await self._router.close()
            await self.life.close()
        await self._connections.close()

    async def ask(self, request: Request, timeout_s: float) -> NodeAnswer:
        """The answer, a status below 400. Raises KvstoreError, and AppliedBefore where the request provides for it."""
        tries = _Tries(self, self._connections, request, timeout_s)
        if request.wait_s > 0:  # may last minutes: must not keep others from being asked
            return await tries.run()
        try:
            if self._room.locked():
                async with asyncio.timeout_at(tries.end_s):
                    await self._room.acquire()
            else:
                await self._room.acquire()
        except TimeoutError:
            detail = (
                f"{REQUESTS_MAX} calls of this client are under way already, and none ended in time; nothing was sent."
            )
            raise ReadTimedOut(detail) if request.is_read else Overloaded(detail) from None
        try:
            return await tries.run()
        finally:
            self._room.release()

    async def look(
        self,
        path: str,
        query: Mapping[str, str] | None = None,
        *,
        only: str | None = None,
        timeout_s: float = LOOK_TIMEOUT_S,
    ) -> Any:
        """The JSON that a node, or this one, shows at that path. Raises KvstoreError."""
        answer = await self.ask(Request("GET", path, query or {}, only=only, is_timed=False), timeout_s)
        return read(answer, NodeAnswer.json, is_read=True)

    # -- whom to ask -----------------------------------------------------------------------------------------------

    def endpoint_at(self, address: str) -> str:
        """Of a HOST:PORT that a node has told. Who was given an endpoint with TLS asks no other without."""
        return f"{'https' if any(one.startswith('https:') for one in self.endpoints) else 'http'}://{address}"

    def route_of(self, request: Request) -> Destination | None:
        """Where it wants to go, see kvstore/routing; None for a client that does not route."""
        asked = (request.method, request.path, request.query, request.headers)
        return None if self._router is None else self._router.route_of(*asked, waits=request.wait_s > 0)

    def in_order(self, route: Destination | None) -> Iterator[str]:
        """Every endpoint once: the one that the route leads to first, then the one that answered last."""
        first = self._router.first(route) if self._router is not None and route is not None else None
        if first is not None:
            yield first
        for step in range(len(self.endpoints)):
            endpoint = self.endpoints[(self._preferred + step) % len(self.endpoints)]
            if endpoint != first:
                yield endpoint

    def answered(self, answer: NodeAnswer) -> None:
        """Notes what an answer says of its node."""
        self.life.heard(answer.endpoint)
        self.was_reached = self.was_reached or answer.status != MISDIRECTED
        if self._router is not None:
            self._router.answered(answer.endpoint, answer.headers)
        if answer.status in _ASK_ELSEWHERE_NEXT:
            self.pass_over(answer.endpoint)
        self._note_stopping(answer)

    def _note_stopping(self, answer: NodeAnswer) -> None:
        if "KV-Stopping" in answer.headers:
            self.stopping.add(answer.endpoint)
            self.pass_over(answer.endpoint)
        else:
            self.stopping.discard(answer.endpoint)

    def pass_over(self, endpoint: str) -> None:
        """Lets later requests start behind a node that failed, unless another request moved on already."""
        if self.endpoints[self._preferred] == endpoint:
            self._preferred = (self._preferred + 1) % len(self.endpoints)
        if self._router is not None:
            self._router.failed(endpoint)

    async def _why_silent(self, endpoint: str, timeout_s: float) -> str | None:
        """None when the node there answers in time, whatever it says, or hangs up.

        It is shown no token: over a wrong one it would take its time.
        """
        try:
            sent_s = asyncio.get_running_loop().time()
            answer = await self._connections.ask(endpoint, "GET", LIVE, timeout_s, with_token=False)
            self.ids.note_time(endpoint, answer.headers, asyncio.get_running_loop().time() - sent_s)
            self._note_stopping(answer)
        except ReadFailed as error:
            return str(error) if isinstance(error, ReadTimedOut) else None
        except NoNodeReachable as error:  # one with no room for more hangs up; a wrong address is told by the request
            return None if {"is_there", "is_lasting"} & set(error.fields) else str(error)
        return None

    async def _overview(self, endpoint: str, timeout_s: float) -> bytes | None:
        """How the node there sees its cluster; None where it does not say in time. Raises nothing."""
        try:
            answer = await self._connections.ask(endpoint, "GET", CLUSTER, timeout_s)
        except KvstoreError:
            return None
        return answer.body if answer.status == 200 else None


class _Tries:
    """The tries of one request."""

    def __init__(self, nodes: Nodes, connections: Connections, request: Request, timeout_s: float) -> None:
        self._nodes, self._connections, self._request, self._timeout_s = nodes, connections, request, timeout_s
        self._now_s = asyncio.get_running_loop().time
        self._began_s = self._trouble_since_s = self._now_s()
        self.end_s = self._began_s + request.wait_s + timeout_s
        self._not_before_s: dict[str, float] = {}
        self._failures: dict[str, int] = {}
        self._unanswered: dict[str, str] = {}
        """Why, by endpoint."""
        self._error: KvstoreError | None = None
        self._key = request.idempotency_key
        """The idempotency key that the try bears. Once one was lost, all are sent as that was."""
        self._was_lost = (self._key or "").startswith(RANDOM_KEY) and not request.is_key_optional
        """From the start where the caller gives a random key: he has it from an OutcomeUnknown."""
        self._who = connections.credentials.headers() if self._key else {}
        """Keys are each token's own: with one that was renewed meanwhile the write would be applied again."""
        self._route = nodes.route_of(request)
        self._may_have_id = request.may_have_id and request.is_key_optional
        self._id: Issued | None = None
        self._begun: Exchange | None = None
        """The first attempt, if _try_quickly() has left it unfinished."""

    async def run(self) -> NodeAnswer:
        """Try until there is a final response, or no time is left."""
        is_known = True
        try:
            return await self._try_quickly() or await self._run()
        except OutcomeUnknown:
            is_known = False
            raise
        finally:
            if self._begun is not None:
                self._begun.abandon()
            if self._id is not None:
                self._nodes.ids.finish(self._id, is_known=is_known)

    async def _try_quickly(self) -> NodeAnswer | None:
        """Make the first attempt without a task or a timer, if its node is known to be healthy.

        Return None if _run() has to go on: with another attempt, or with this one because it is slow.
        """
        request, nodes = self._request, self._nodes
        if request.lock_tokens is not None or request.only is not None or self._timeout_s < QUICK_TIMEOUT_S_MIN:
            return None
        endpoint = next(nodes.in_order(self._route))
        if not self._may_pipeline(endpoint) or endpoint in nodes.stopping or self._patience_s() < QUICK_TIMEOUT_S_MIN:
            return None
        if not request.is_read and (nodes.plain_until_s or not nodes.life.was_just_heard(endpoint)):
            return None
        exchange = self._begun = nodes.pipeline.send(endpoint, self._call(endpoint, None, self._end_of_try_s()))
        result = await exchange.result
        if isinstance(result, NodeAnswer) and result.status < 400:
            self._begun = None
            nodes.answered(result)
            return result
        return None if result is Pending.SLOW else await self._ask(endpoint)

    async def _run(self) -> NodeAnswer:
        request = self._request
        while True:
            now_s = self._now_s()
            whom = self._nodes.in_order(self._route) if request.only is None else [request.only]
            ready = [endpoint for endpoint in whom if self._not_before_s.get(endpoint, 0.0) <= now_s]
            if self._begun is not None:
                ready.sort(key=self._begun.endpoint.__ne__)
            if not ready:
                await self._pause(min(self._not_before_s.values()) - now_s)
                continue
            would_make_doubt = self._key is not None and self._error is not None and not self._was_lost
            if self._begun is None and self._patience_s() < (
                min(KEYED_TRY_S_MIN, self._timeout_s / 10) if would_make_doubt else LEFT_S_MIN
            ):
                raise self._given_up()
            may_overlap = (request.is_read or request.wait_s > 0) and len(ready) > 1
            answer = await (self._ask_side_by_side(ready) if may_overlap else self._ask(ready[0]))
            if answer is not None:
                return answer

    async def _ask_side_by_side(self, endpoints: Sequence[str]) -> NodeAnswer | None:
        """Who is silent is not waited for alone, and the first answer counts. None when nobody gave one."""
        begun: list[asyncio.Task[NodeAnswer | None]] = []
        asked: set[asyncio.Future[NodeAnswer | None]] = set()
        is_bulk = self._request.path in (LISTING, COUNT) and self._timeout_s >= 10 * PAGE_QUIET_S
        quiet_s = PAGE_QUIET_S if is_bulk else QUIET_S
        unasked = iter(endpoints)
        newest = next(unasked, None)
        try:
            while newest is not None or asked:
                silence: asyncio.Future[NodeAnswer | None] = asyncio.get_running_loop().create_future()
                if newest is not None:
                    begun.append(asyncio.create_task(self._ask(newest, silence)))  # noqa: TID251 - `begun` holds it
                    asked.add(begun[-1])
                following = next(unasked, None)
                patience_s = quiet_s if self._request.is_read and following is not None else None
                heard_of = asked if following is None else asked | {silence}
                done, left = await asyncio.wait(heard_of, timeout=patience_s, return_when=asyncio.FIRST_COMPLETED)
                asked = left - {silence}
                for one in done:
                    if (answer := one.result()) is not None:
                        return answer
                if newest is not None and done <= {silence}:
                    self._nodes.pass_over(newest)
                newest = following
        finally:
            for task in begun:
                task.cancel()
            await asyncio.gather(*begun, return_exceptions=True)
        return None

    async def _ask(self, endpoint: str, silence: asyncio.Future[NodeAnswer | None] | None = None) -> NodeAnswer | None:
        """The answer for good; None where another try may follow. Raises what ends the request.

        silence: done once a wait for a lock had better be begun elsewhere, too.
        """
        request, began_s = self._request, self._now_s()
        kind = endpoint, request.method, request.query.get("consistency"), request.path in (BATCH, LISTING)
        token, is_replay = None if request.lock_tokens is None else secrets.token_hex(24), False
        tokens = {} if request.lock_tokens is None else request.lock_tokens
        if not self._was_lost and self._begun is None:
            is_plain = request.is_key_optional and began_s < self._nodes.plain_until_s.get(kind, 0.0)
            self._key = None if is_plain else request.idempotency_key
        try:
            answer = await self._exchange(endpoint, token, silence)
            self._nodes.answered(answer)
            if answer.status < 400:
                if token:
                    tokens[token] = answer
                return answer
            if answer.status == MISDIRECTED:
                raise NoNodeReachable(str(fields_of(answer)["detail"]).removesuffix("."), is_lasting=True)
            error = error_of_fields(answer.status, fields_of(answer), answer.headers, request.is_read)
            is_replay = "Idempotent-Replayed" in answer.headers
        except KvstoreError as raised:
            error = raised
            self._unanswered[endpoint] = error.detail
            self._nodes.pass_over(endpoint)
        except RuntimeError as closed:
            if not self._was_lost:
                raise
            raise OutcomeUnknown(
                "The client was closed before it heard what became of this; it may be applied.",
                idempotency_key=self._key,
            ) from closed
        if self._key and request.is_key_optional and not self._was_lost and refuses_key(error):
            self._fall_back(self._key, kind)
            return None
        waited_s = self._now_s() - began_s
        if token:
            self._note_failed_acquire(token, error, waited_s)
        self._judge(endpoint, error, is_replay)
        if waited_s > self._timeout_s or (isinstance(error, OutcomeUnknown) and waited_s > IN_LINE_S):
            self._trouble_since_s = self._now_s()  # it waited for a lock until now
        give_back = request.give_back if isinstance(error, OutcomeUnknown) else None
        if give_back and token and await give_back(token, min(GIVE_BACK_S, self._patience_s() / 2)):
            tokens.pop(token, None)
        return None

    def _fall_back(self, refused_key: str, kind: tuple[object, ...]) -> None:
        """Go from a request id to a random key, and from a random key to none."""
        if refused_key.startswith(request_ids.PREFIX):
            self._may_have_id = False
        else:
            self._nodes.plain_until_s[kind] = self._now_s() + PLAIN_S

    def _note_failed_acquire(self, token: str, error: KvstoreError, waited_s: float) -> None:
        """Forget a token that was certainly not granted, and notice a node that died while it held the request."""
        if isinstance(error, OutcomeUnknown):
            self._nodes.was_reached |= waited_s > IN_LINE_S
            return
        assert self._request.lock_tokens is not None
        self._request.lock_tokens.pop(token, None)
        is_down = isinstance(error, NoNodeReachable) and not {"is_there", "is_lasting"} & set(error.fields)
        self._nodes.was_reached |= is_down and self._was_lost

    async def _exchange(
        self, endpoint: str, token: str | None, silence: asyncio.Future[NodeAnswer | None] | None
    ) -> NodeAnswer:
        """One try at one node, for as long as it is there where others may be asked. Raises what Connections do."""
        request, life, end_s = self._request, self._nodes.life, self._end_of_try_s()
        if request.is_read or len(self._nodes.endpoints) == 1:
            return await self._send(endpoint, token, end_s)
        if self._begun is None and (why := await life.why_silent(endpoint)) is not None:
            raise NoNodeReachable(why)
        if self._begun is None and endpoint in self._nodes.stopping:
            raise NoNodeReachable("it is stopping")
        try:
            async with life.watched(endpoint, None if silence is None else lambda: _settle(silence)):
                return await self._send(endpoint, token, end_s)
        except TimeoutError as error:
            raise OutcomeUnknown("it gave no sign of life any more") from error

    def _end_of_try_s(self) -> float:
        """A node that does not come to an end must not use up the time of what may be asked elsewhere."""
        half_s = (self.end_s - self._now_s()) / 2
        is_split = half_s >= KEYED_TRY_S_MIN if self._key else self._request.may_repeat and not self._request.wait_s
        return self.end_s - half_s if is_split else self.end_s

    async def _send(self, endpoint: str, token: str | None, end_s: float) -> NodeAnswer:
        """Send one attempt, or go on with the one that _try_quickly() began."""
        exchange, self._begun = self._begun, None
        if exchange is None and end_s <= self._now_s():
            raise NoNodeReachable("no time was left to ask it")
        call = self._call(endpoint, token, end_s) if exchange is None else exchange.call
        if exchange is None and self._may_pipeline(endpoint):
            exchange = self._nodes.pipeline.send(endpoint, call)
        if exchange is not None and (answer := await self._result_of(exchange, end_s)) is not None:
            return answer
        sent_s = self._now_s()
        if end_s <= sent_s:
            raise NoNodeReachable("no time was left to ask it")
        answer = await self._connections.ask(
            endpoint, call.method, call.target, end_s - sent_s, headers=call.headers, body=call.body
        )
        self._nodes.ids.note_time(endpoint, answer.headers, self._now_s() - sent_s)
        return answer

    def _may_pipeline(self, endpoint: str) -> bool:
        request, connections = self._request, self._connections
        is_known = self._nodes.ids.is_current_node(endpoint) and endpoint in connections.addresses
        if not (is_known and request.path.startswith(_SHORT_REQUESTS) and connections.takes_token(endpoint)):
            return False
        values = "".join(request.headers.values())  # The pipeline writes them as they are.
        return values.isascii() and values.isprintable()

    async def _result_of(self, exchange: Exchange, end_s: float) -> NodeAnswer | None:
        """Wait for a pipelined request. Return None if it was not sent. Raises what Connections do."""
        try:
            async with asyncio.timeout_at(end_s):
                while (result := await exchange.result) is Pending.SLOW:
                    pass
        except TimeoutError:
            if exchange.connection is None:
                raise NoNodeReachable("not connected in time") from None
            why = f"no answer within {end_s - self._began_s:.2g} s"
            raise (ReadTimedOut if self._request.is_read else OutcomeUnknown)(why) from None
        finally:
            exchange.abandon()
        if isinstance(result, KvstoreError):
            raise result
        return result if isinstance(result, NodeAnswer) else None

    def _call(self, endpoint: str, token: str | None, end_s: float) -> Call:
        """Build the HTTP request of one attempt."""
        request, now_s = self._request, self._now_s()
        query, headers, left_s = dict(request.query), {**request.headers, **current_trace()}, end_s - now_s
        if self._key and self._may_have_id and not self._was_lost:
            self._id = self._id or self._nodes.ids.issue(endpoint)
            self._key = self._key if self._id is None else self._id.key
        if self._key:
            query["idempotency"] = _kind_of_key(self._key)
            headers["Idempotency-Key"] = self._key
            if self._connections.takes_token(endpoint) and not self._key.startswith(request_ids.PREFIX):
                headers |= self._who
        if token and request.lock_tokens is not None:
            request.lock_tokens[token] = None
            headers["KV-New-Token"] = token
        if request.waiting_since_s is not None and (waited_s := now_s - request.waiting_since_s) > WAITED_S_MIN:
            headers["KV-Waited"] = duration_text(waited_s)
        if request.ttl_s is not None:  # in coarse steps: nodes remember the queries that they have parsed
            spent_s = 0 if self._key else int((now_s - self._began_s) * 10) / 10  # a key names one request
            query["ttl"] = duration_text(max(request.ttl_s - spent_s, min(request.ttl_s, TTL_S_MIN)))
        if request.is_timed:
            runs_once = self._key and request.path in (BATCH, LISTING)  # the next try only waits for this one's answer
            query["timeout"] = _node_timeout(min(self.end_s - now_s if runs_once else left_s, self._timeout_s))
        target = f"{request.path}?{_query_text(tuple(query.items()))}" if query else request.path
        wait_left_s = max(left_s - self._timeout_s, min(request.wait_s, 0.0))
        body = request.body if isinstance(request.body, bytes) else request.body(wait_left_s)
        return Call(request.method, target, headers, body)

    def _judge(self, endpoint: str, error: KvstoreError, is_replay: bool) -> None:
        """Notes when that node may be asked again. is_replay: all will say the same. Raises what ends the request."""
        request = self._request
        may_go_on = isinstance(error, Unavailable | NoNodeReachable | ReadFailed) and not isinstance(error, VersionLost)
        if isinstance(error, OutcomeUnknown):
            self._was_lost, may_go_on = True, request.may_repeat or self._key is not None
        if _may_mistake_retry(request, error):  # another node may recognise the request
            self._error, self._not_before_s[endpoint] = error, math.inf
            return
        if self._is_in_doubt:
            is_final = is_replay or error.fields.get("interrupted") or error.code == "idempotency-key-reused"
            if isinstance(error, ConditionFailed) or is_final:
                raise error
            if not may_go_on and not refuses_key(error):
                raise self._still_unknown(error) from error
        elif not may_go_on:
            if self._was_lost and request.done_if is not None and isinstance(error, request.done_if):
                raise AppliedBefore from error
            if self._was_lost and isinstance(error, (NotAllowed, request.unknown_if or ())):
                detail = f"An answer was lost, and what it was to may be applied: asked again, a node said: {error}"
                raise OutcomeUnknown(detail, **error.fields) from error
            raise self._in_words(error)
        # What a node said counts for more than that another could not be reached.
        if self._error is None or not isinstance(error, NoNodeReachable) or isinstance(self._error, NoNodeReachable):
            self._error = error
        self._failures[endpoint] = self._failures.get(endpoint, 0) + 1
        pause_s = min(FIRST_PAUSE_S * 2.0 ** min(self._failures[endpoint], DOUBLINGS_MAX), LONGEST_PAUSE_S)
        pause_s = max(pause_s * self._nodes.random.uniform(0.5, 1.0), error.fields.get("retry_after", 0.0))
        is_hopeless = not (self._nodes.is_patient or self._is_in_doubt) or "is_lasting" in error.fields
        self._not_before_s[endpoint] = math.inf if is_hopeless else self._now_s() + pause_s

    @property
    def _is_in_doubt(self) -> bool:
        """Whether it may be applied, and asking again would tell."""
        return self._was_lost and self._key is not None

    def _still_unknown(self, last: KvstoreError) -> OutcomeUnknown:
        why = self._tried() if last.status is None else f"the last answer was {last.status} {last.code}"
        detail = (
            f"It was sent and no node said what became of it, so it may be applied: {why}. To find out, send the same "
            f"again within ten minutes, with the idempotency key {self._key}"
        )
        fields = {**last.fields, "outcome": "unknown", "idempotency_key": self._key}
        status = last.status if isinstance(last, OutcomeUnknown) else None
        return OutcomeUnknown(detail, status=status, receipt=last.receipt, **fields)

    async def _pause(self, pause_s: float) -> None:
        if pause_s + LEFT_S_MIN > self._patience_s():
            raise self._given_up()
        log.info("trying again: %s", self._error)
        await asyncio.sleep(pause_s)

    def _patience_s(self) -> float:
        """How long tries are still begun. Where no wait for a lock comes about, no longer than for what does not wait,
        but for a moment at least if one has broken off."""
        patience_s = max(self._timeout_s, TIMEOUT_S) if self._was_lost else self._timeout_s
        return min(self.end_s, self._trouble_since_s + patience_s) - self._now_s()

    def _given_up(self) -> KvstoreError:
        if self._error is None:
            return NotApplied(f"No time was left to ask a node; {self._timeout_s:g} s is too short.")
        if self._is_in_doubt:
            return self._still_unknown(self._error)
        error = self._in_words(self._error)
        if not self._was_lost or isinstance(error, OutcomeUnknown):
            return error
        return OutcomeUnknown(
            f"An answer was lost, and no node gave another within {self._timeout_s:g} s: it may be applied. "
            f"The last was: {error}"
        )

    def _in_words(self, error: KvstoreError) -> KvstoreError:
        """The error itself where a node said it, else with all that is known of those that were tried."""
        if error.status is not None:
            return error
        return type(error)(_IN_WORDS[type(error)].format(self._tried()), tried=dict(self._unanswered))

    def _tried(self) -> str:
        return "; ".join(f"{endpoint}: {why}" for endpoint, why in self._unanswered.items())


@lru_cache(256)
def _query_text(parameters: tuple[tuple[str, str], ...]) -> str:
    return urlencode(parameters, quote_via=quote)


def _kind_of_key(key: str) -> str:
    """Return the `idempotency` parameter for this key."""
    if key.startswith(request_ids.PREFIX):
        return request_ids.LOGGED
    return "auto" if key.startswith(RANDOM_KEY) else "required"


def refuses_key(error: KvstoreError) -> bool:
    """Whether the node takes no idempotency key with that request, or not now."""
    return error.code == "bad-parameter" and error.fields.get("parameter") == "idempotency"


def _may_mistake_retry(request: Request, error: KvstoreError) -> bool:
    """Return whether an older node may have reported a reused key only because its settings differ from another's."""
    depends_on_settings = request.path in (TXN, BATCH, LISTING) or request.path.startswith(APPEND)
    return depends_on_settings and error.code == "idempotency-key-reused" and "fingerprint_version" not in error.fields


def _settle(silence: asyncio.Future[NodeAnswer | None]) -> None:
    if not silence.done():
        silence.set_result(None)


def _node_timeout(left_s: float) -> str:
    """How long a node may try. In coarse steps: nodes remember the queries that they have parsed."""
    told_s = min(left_s - min(left_s * MARGIN_SHARE, MARGIN_S_MAX), NODE_TIMEOUT_S_MAX)
    step_s = 0.1 if told_s >= 1 else 0.01 if told_s >= 0.1 else 0.001
    return duration_text(max(int(told_s / step_s) * step_s, 0.001))
