"""Limits how much new work of clients starts in one event loop iteration.

An iteration handles every socket that is ready, and a strong write needs about ten iterations on its replicas. Without
a limit, a flood would make each iteration as long as its whole backlog. Renewals and heartbeats would then wait for
that backlog ten times, unseen by admission control.

So each request and each new connection uses up some credit, and once that is gone, the others wait here. There is
one queue for each client address and kind of request, and the queues take turns. A renewal or a health check therefore
never waits behind a flood, and neither does another machine's request.

A queue that has stood for too long serves its newest request first, whose client is still waiting, and rejects its
oldest (Maurer, "Fail at Scale", 2015). For a while it then *sheds*: it starts its requests in waves, which share larger
batches, and rejects the others on arrival. That is cheaper, and frees a connection before its client opens another.

A connection has at most one entry, so the connection limit bounds the queues.
"""

import asyncio
import math
import re
from collections import deque
from collections.abc import Callable, Collection, Hashable
from typing import Protocol

from kvstore.cluster.admission.controller import BURST
from kvstore.cluster.runtime.tasks import call_safely

CREDIT = 512
"""The credit of one iteration. It is enough for 32 requests, which are a few milliseconds of work."""
ITERATION_S = 0.055
"""If iterations take longer than this, as on a slow or shared CPU, the credit shrinks. A renewal needs about twenty."""
CREDIT_MIN = 48
CREDIT_STEP_MAX = 1.25
"""The largest factor by which the credit changes in one iteration, so that a single pause has little effect."""
ARRIVAL_COST = 1
"""The cost of a cached rejection. It is below its true share, because a client that gets no response connects again."""
REQUEST_COST = 15
"""The further cost of a request that is not rejected from the cache. Each call of POST /v1/calls counts."""
PARSER_COST = 32
"""The further cost of a request that aiohttp parses."""
PAGE_COST = 112
"""The further cost of a listing that is admitted."""
CONNECTION_COST = 3
"""This is below its true share too. Clients whose connections start late open more, until a flood feeds itself."""
HANDSHAKE_COST = 256
"""A TLS handshake takes between one and five milliseconds, depending on the machine and on OpenSSL."""
OVERDUE_S = 0.1
"""A request is overdue once it has waited for this long, unless it is part of a burst."""
PASSED_OVER_S = 2.0
"""For this long, newer connections start before an overdue one whose client is still there.

That client is probably about to give up and connect again, so starting the oldest first would keep a flood going.
"""
BURST_S = 2.0
"""Up to BURST waiting requests count as a burst, which drains by itself, until requests have waited for this long."""
SHEDDING_S = 1.0
"""How long a queue sheds after it has rejected an overdue request, unless it runs empty."""
WAVE_ITERATIONS = 4
"""A queue that sheds starts requests in one of this many iterations, with the credit of them all."""
REJECTIONS_PER_CREDIT = 3
"""An iteration rejects at most this many requests on arrival for each unit of credit, and the others wait. Each
response brings a further request, so a node that sent them all could not keep its iterations short.
"""
SPARE_REQUESTS = 8
"""A queue that sheds holds this many requests besides those of its next wave, so that it does not run empty."""
WAITING_CONNECTIONS_MAX = 200
"""Clients are short of connections if more new ones than this wait for their turn, and further ones keep arriving."""
ARRIVING_CONNECTIONS_MAX = 4
"""Up to this many new connections in an iteration are normal turnover."""
SLOWER_WHILE_CONNECTING = 1.5
"""The credit of new connections shrinks only if iterations exceed ITERATION_S by this factor. Then the node cannot even
reject all requests, and more connections would only delay the renewals.
"""
SPARE_CONNECTIONS_CREDIT = 24
"""The credit of new connections while requests wait too, and clients are not short of connections."""

VITAL_KINDS = ("lease", "health")
"""The queues of these kinds never shed, because their requests are not rejected."""

_LEASE_MARKS = (b"kv-renewal", b"kv-registration", b"kv-lock-token", b'["put","/v1/locks/', b'["delete","/v1/locks/')
"""The headers of renewals and releases, and the renewal or release of a lock within POST /v1/calls."""
_KINDS = re.compile(
    rb"(?P<health>(?:GET|HEAD) /(?:livez|readyz|metrics))|(?P<read>(?:GET|HEAD) /v1/kv/)"
    rb"|(?P<write>(?:PUT|DELETE) /v1/kv/)|(?P<page>GET /v1/(?:kv|count))|(?P<progress>POST /v1/watch/progress)"
    rb"|(?P<lease>(?:PUT|DELETE) /v1/(?:locks|elections)/)|(?P<lock>[A-Z]+ /v1/(?:locks|elections))"
)


class Arrival(Protocol):
    """A new socket, or a connection's received bytes, that waits for its turn."""

    def take_turn(self, is_overdue: bool) -> object:
        """Start the work, unless the client has left. An overdue request should be rejected if it may be."""

    def is_cheap_to_reject(self) -> bool:
        """Return False if an overdue turn would cost as much as any other."""


def kind_of(data: bytes) -> str | None:
    """Guess the kind of a request from its first bytes. The guess only chooses a queue, and grants nothing."""
    if any(map(data.lower().__contains__, _LEASE_MARKS)):
        return "lease"
    return None if (start := _KINDS.match(data)) is None else start.lastgroup


class _Queue(deque[tuple[float, Arrival]]):
    sheds_until_s = 0.0
    may_shed = False


class Intake:
    def __init__(self, is_overloaded: Callable[[], bool] = lambda: False) -> None:
        """While `is_overloaded` returns True, nothing counts as a burst."""
        self._is_overloaded = is_overloaded
        self.full_credit = CREDIT
        self.is_yielding = False
        """True while clients are short of connections. Most requests are then rejected, which frees connections."""
        self._served_s = 0.0
        self._iteration_s = 0.0
        """A moving average, which evens out the waves."""
        self._iterations_to_wave = 0
        self.credit = CREDIT
        """New work may start while this is positive, and subtracts its cost. Otherwise it must call wait()."""
        self.rejections_left = REJECTIONS_PER_CREDIT * CREDIT
        """A request may be rejected on arrival while this is positive, and subtracts one."""
        self.waiting = 0
        self._queues: dict[Hashable, _Queue] = {}
        self._turns: deque[Hashable] = deque()
        self._waiting_since_s: float | None = None
        self._loop = asyncio.get_running_loop()

    def is_full(self, queue_name: Hashable) -> bool:
        """Return True if a further request should be treated as overdue at once, instead of waiting in this queue."""
        if (queue := self._queues.get(queue_name)) is None or not queue.may_shed or self.rejections_left <= 0:
            return False
        if self.is_yielding:
            return len(queue) >= SPARE_REQUESTS
        wave = WAVE_ITERATIONS * self.full_credit / REQUEST_COST if self._iterations_to_wave == 1 else 0
        return self._served_s < queue.sheds_until_s and len(queue) >= wave + SPARE_REQUESTS

    def wait(self, queue_name: Hashable, arrival: Arrival, *, may_shed: bool = False) -> None:
        """Give the arrival its turn in a later event loop iteration."""
        if (queue := self._queues.get(queue_name)) is None:
            queue = self._queues[queue_name] = _Queue()
            queue.may_shed = may_shed
            self._turns.append(queue_name)
        queue.append((self._loop.time(), arrival))
        self.waiting += 1
        if self._waiting_since_s is None:
            self._waiting_since_s = self._served_s = self._loop.time()
            self._loop.call_soon(self._serve)

    def _serve(self) -> None:
        now_s = self._loop.time()
        self._refill(now_s - self._served_s)
        self._served_s = now_s
        self.rejections_left = REJECTIONS_PER_CREDIT * self.full_credit
        assert self._waiting_since_s is not None
        is_burst = self.waiting <= BURST and now_s - self._waiting_since_s < BURST_S
        overdue_s = -math.inf if is_burst and not self._is_overloaded() else now_s - OVERDUE_S
        turns = self._turns
        resting = self._resting_queues()
        if resting:
            turns = self._turns = deque(name for name in turns if name not in resting)
        while turns and self.credit > 0:
            queue = self._queues[name := turns.popleft()]
            self._serve_one(queue, overdue_s)
            if queue:
                turns.append(name)
            else:
                del self._queues[name]
        if resting:
            turns.extend(resting)
            self.credit = 0  # Otherwise their further requests would start at once.
        if turns:
            self._loop.call_soon(self._serve)
        else:
            self._on_drained()

    def _resting_queues(self) -> Collection[Hashable]:
        """Return the queues that wait for their next wave. If that is now, add its credit instead."""
        self._iterations_to_wave = (self._iterations_to_wave - 1) % WAVE_ITERATIONS
        shedding = {name: None for name, queue in self._queues.items() if self._served_s < queue.sheds_until_s}
        if self.is_yielding or not shedding:
            return ()
        if self._iterations_to_wave:
            return shedding
        self.credit *= WAVE_ITERATIONS
        return ()

    def _on_drained(self) -> None:
        self._waiting_since_s = None

    def _refill(self, iteration_s: float) -> None:
        self._iteration_s += (iteration_s - self._iteration_s) / WAVE_ITERATIONS
        factor = ITERATION_S / min(max(self._iteration_s, ITERATION_S / CREDIT_STEP_MAX), ITERATION_S * CREDIT_STEP_MAX)
        self.credit = self.full_credit = min(max(round(self.full_credit * factor), CREDIT_MIN), CREDIT)

    def _serve_one(self, queue: _Queue, overdue_s: float) -> None:
        """Start one request of a queue. First spend as much credit on rejecting those from before `overdue_s`."""
        credit_left = self.credit - ARRIVAL_COST - REQUEST_COST
        while queue and queue[0][0] < overdue_s and self.credit > credit_left:
            since_s, oldest = queue[0]
            if since_s > overdue_s - PASSED_OVER_S and not oldest.is_cheap_to_reject():
                break
            self.waiting -= 1
            if queue.may_shed:
                queue.sheds_until_s = self._served_s + SHEDDING_S
            call_safely(queue.popleft()[1].take_turn, True)
        if queue:
            self.waiting -= 1
            _, arrival = queue.pop() if queue[0][0] < overdue_s else queue.popleft()
            call_safely(arrival.take_turn, False)


class ConnectionIntake(Intake):
    """The intake of new connections, whose requests then wait in the intake `requests`.

    A flood of clients that connect whenever they have no idle connection feeds itself, until enough connections are
    reused. So new ones start at full speed while they keep arriving, and requests yield to them. Once the arrivals
    stop, the clients have enough, and the connections that still wait start slowly, to leave time for requests.
    """

    def __init__(self, requests: Intake) -> None:
        super().__init__()
        self._requests = requests
        self._arrivals = 0

    def wait(self, queue_name: Hashable, arrival: Arrival, *, may_shed: bool = False) -> None:
        self._arrivals += 1
        super().wait(queue_name, arrival, may_shed=may_shed)

    def _refill(self, iteration_s: float) -> None:
        requests = self._requests
        requests.is_yielding = self.waiting > WAITING_CONNECTIONS_MAX and self._arrivals > ARRIVING_CONNECTIONS_MAX
        self._arrivals = 0
        are_spare = not requests.is_yielding and requests.waiting >= SPARE_REQUESTS
        super()._refill(iteration_s / SLOWER_WHILE_CONNECTING)
        if are_spare:
            self.credit = SPARE_CONNECTIONS_CREDIT

    def _on_drained(self) -> None:
        super()._on_drained()
        self._requests.is_yielding = False
