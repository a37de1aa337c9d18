"""Decides which requests a node rejects when it receives more than it can finish in time.

Three settings are hard limits: `connections_max`, `requests_in_flight_max` and `body_bytes_in_flight_max`. Below those
limits, each kind of request has an adaptive limit (cluster/admission/controller.py) that keeps its latency near 0.2 s,
or near 1 s for listings and batches. A request that waits for a lock can last minutes but does no work, so such
requests are counted separately.

Health checks, metrics, and requests to renew or release a lock are never rejected. The renewal of a key is rejected
only if there are too many such renewals, because any client can mark a request as one. Another request is rejected if:

1. The node has reached `requests_in_flight_max`.
2. The adaptive limit for its kind of request is reached.
3. It is a strong read or write that would probably miss its deadline. A write that times out halfway has wasted the
   work of all its replicas, and leaves the client with an unknown outcome.
4. It writes a key whose primary has just reported that too many writes are queued.
5. Its body does not fit within the limit on request bodies (parsing/bodies.py).
6. It has waited for too long before the node could even start it (intake.py), or many new connections wait.

A rejected request gets 503 `overloaded` before any work is done, and Retry-After gives the current latency for its
kind of request. The response is normally sent at once; rejection_delay.py describes the exception.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sized
from functools import partial

from kvstore.api.headers.rate_limits import RENEWAL
from kvstore.api.paths import REGISTRATION
from kvstore.cluster.admission.controller import AdmissionController
from kvstore.cluster.model.consistency import Level
from kvstore.server.http.admission import bulk_pacing
from kvstore.server.http.admission.intake import PAGE_COST, REQUEST_COST, ConnectionIntake, Intake
from kvstore.server.http.admission.loop_lag import LoopLagMonitor
from kvstore.server.http.admission.rejection_delay import RejectionDelay
from kvstore.server.http.parsing.bodies import BodyReader
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.request_types import Headers
from kvstore.server.http.responses.problems import Problem, overloaded

VITAL = "vital"
"""The admission control class for requests that are never rejected, such as health checks and lease renewals."""
NODE = "node"
"""The admission control class for requests that inspect or administer the cluster. They are rare, so their concurrency
is not limited by latency.
"""
KEY_RENEWAL = "renewal"
"""The admission control class for a renewal of a key that its own class would have rejected."""
LONG_TARGET_S = 1.0
"""The latency target for listings and batches. It is long because each can contain a thousand operations."""
WAITERS_MAX = 10_000
"""The most clients that may wait for locks at one node. Each costs a connection and a few kilobytes of memory.

In a longer queue, the last waiter would exceed the longest allowed wait anyway.
"""
WAITERS_SHARE = 0.75
"""The fraction of a node's connections that may be used to wait for locks. The rest stay free so that lock holders can
still connect to release their locks.
"""
PARKED_SHARE = 0.95
"""The fraction of the client sockets that watches and lock waiters may use together. Neither ends by itself soon."""
YIELDING_COUNT = 24
"""While clients are short of connections (intake.py), the node admits only this many requests of a kind."""
HOT_S = 0.05
"""After a key's primary has rejected a write as overloaded, this node rejects writes to that key itself for at most
this long.
"""
HOT_SHARE = 0.25
"""This node rejects writes to an overloaded key for at most this fraction of the wait that the key's primary reported,
so that the primary's write queue never runs empty.
"""
HOT_KEYS_MAX = 1_000
"""How many overloaded keys this node remembers. When the table is full, it is cleared."""
OVERLOADED_DETAIL = (
    "Overloaded: this node has more requests than it can finish in time. Nothing was done. Retry after the time in "
    "Retry-After, with a longer pause after each rejection, or try another node."
)
_SINGLE_KINDS = frozenset({"read", "write", "lock"})


def renews_key(headers: Headers) -> bool:
    return RENEWAL in headers or REGISTRATION in headers


class OverloadRejection(Exception):
    """Raised when admission control rejects a request. The dispatcher turns it into a 503 response."""

    def __init__(self, wait_s: float = 0.0, limit: AdmissionController | None = None) -> None:
        super().__init__()
        self.limit = limit
        """The limit of the request's kind, if the rejection has nothing to do with its key or its timeout."""
        self.wait_s = wait_s
        """The current latency of this kind of request, which is sent in Retry-After."""


class OverloadController:
    """Admits or rejects the HTTP requests of one node."""

    def __init__(
        self,
        requests_max: int,
        connections_max: int,
        sockets_max: int,
        bodies: BodyReader,
        lag: LoopLagMonitor,
        connections_opened: Callable[[], int],
        stall_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Create the controller.

        `connections_opened` returns how many connections the node has accepted so far, and `stall_s` how long stalled
        disks have just held up requests.
        """
        self._requests_max = requests_max
        self.lag = lag
        self.intake = Intake(lambda: self.reads.is_overloaded or self.writes.is_overloaded)
        self.connection_intake = ConnectionIntake(self.intake)
        """New connections have a credit of their own, so that they cannot delay the responses that would free old ones.
        """
        controller = partial(AdmissionController, lag_s=lambda: lag.lag_s, stall_s=stall_s)
        self.reads = controller()
        self.writes = controller(bytes_in_flight=lambda: bodies.bytes_in_flight + bodies.bytes_expected)
        self.locks = controller()
        self.kinds: Mapping[str, AdmissionController] = {
            "read": self.reads,
            "write": self.writes,
            "lock": self.locks,
            KEY_RENEWAL: controller(),
            "page": controller(target_s=LONG_TARGET_S),
            "batch": controller(target_s=LONG_TARGET_S),
        }
        """The admission controller for each kind of request. Each kind has its own concurrency limit, because normal
        latency differs between the kinds.
        """
        self.parked = ParkedSockets(int(sockets_max * PARKED_SHARE))
        self.waiters = LockWaiters(min(WAITERS_MAX, int(connections_max * WAITERS_SHARE)), self.locks, self.parked)
        self.starting_watches = 0
        self.served = 0
        """The number of responses with a status other than 429 and 503. The dispatcher counts them."""
        self.rejection_delay = RejectionDelay(connections_opened, lambda: self.served)
        self.hot_keys: dict[bytes, tuple[float, float]] = {}
        """For each overloaded key, the time until which this node rejects writes to it, and the queue wait that the
        key's primary reported.
        """
        self.bulk = bulk_pacing.BulkPacer()
        self.rejected = Counter(slow=0, full=0, deadline=0, key=0, queue=0)
        """The number of rejected requests for each `reason` label of the metric kvstore_requests_refused."""

    def active_requests(self, in_flight: int) -> int:
        """Return the number of requests in flight that are doing work.

        The count excludes requests that wait for a lock, watches that are starting, and rejections that are being
        delayed.
        """
        return in_flight - self.waiters.count - self.rejection_delay.delayed_count - self.starting_watches

    def admit(
        self, kind: str, headers: Headers, in_flight: int, now_s: float, is_overdue: bool
    ) -> AdmissionController | None:
        """Admit a request, or raise OverloadRejection. `in_flight` includes the new request.

        Return the admission controller for this kind of request, or None if the kind has no concurrency limit of its
        own.
        """
        self.intake.credit -= REQUEST_COST
        if kind == VITAL:
            return None
        admission = self.kinds.get(kind)
        is_overdue = is_overdue or (admission is not None and self._must_yield_to_connections(admission))
        if is_overdue or self.active_requests(in_flight) > self._requests_max:
            reason = "queue" if is_overdue else "full"
            return self._reject_unless_renewal(kind, headers, now_s, reason, OverloadRejection(limit=admission))
        if admission is None:
            return None
        if admission.is_full(now_s):
            rejection = OverloadRejection(admission.expected_s(), admission)
            return self._reject_unless_renewal(kind, headers, now_s, "slow", rejection)
        if kind in _SINGLE_KINDS:
            self.bulk.single_requests += 1
            if now_s - self.bulk.window_start_s >= bulk_pacing.WINDOW_S:
                self.bulk.close_window(now_s)
        elif kind == "page":
            self.intake.credit -= PAGE_COST
        return admission

    def _must_yield_to_connections(self, admission: AdmissionController) -> bool:
        return self.intake.is_yielding and admission.in_flight >= YIELDING_COUNT

    def _reject_unless_renewal(
        self, kind: str, headers: Headers, now_s: float, reason: str, rejection: OverloadRejection
    ) -> AdmissionController:
        renewals = self.kinds[KEY_RENEWAL]
        if kind in ("read", "write") and renews_key(headers) and not renewals.is_full(now_s):
            return renewals
        self.rejected[reason] += 1
        raise rejection

    def rejects_again(self, admission: AdmissionController, now_s: float, is_overdue: bool) -> bool:
        """Return whether another request of this kind is rejected too, and count the rejection if so."""
        is_overdue = is_overdue or self._must_yield_to_connections(admission)
        if not (is_overdue or admission.is_full(now_s)):
            return False
        self.count_rejections("queue" if is_overdue else "slow", now_s)
        return True

    def count_rejections(self, reason: str, now_s: float, count: int = 1) -> None:
        self.rejected[reason] += count
        self.rejection_delay.on_rejection(now_s, count)

    def note_hot_key(self, key: bytes, wait_s: float, timeout_s: float) -> None:
        """Record that the key's primary rejected an unconditional write, which would have waited `wait_s` seconds.

        This node then rejects further writes to the key itself. Otherwise the primary would spend all its time
        rejecting the writes that the other nodes forward to it.
        """
        if wait_s >= timeout_s:
            return  # The write's own timeout was too short. Writes with a longer timeout may still be accepted.
        if len(self.hot_keys) >= HOT_KEYS_MAX:
            self.hot_keys.clear()
        self.hot_keys[key] = asyncio.get_running_loop().time() + min(HOT_S, HOT_SHARE * wait_s), wait_s

    def check_hot_key(self, key: bytes, now_s: float) -> None:
        """Raise OverloadRejection for an unconditional write to one of `hot_keys`, unless its entry has expired."""
        until_s, wait_s = self.hot_keys[key]
        if now_s >= until_s:
            del self.hot_keys[key]
        elif wait_s:
            self.rejected["key"] += 1
            raise OverloadRejection(wait_s)

    def check_deadline(self, admission: AdmissionController, params: QueryParams) -> None:
        """Raise OverloadRejection if the request is a strong read or write that would probably miss its deadline."""
        if admission not in (self.reads, self.writes) or params.level is not Level.STRONG:
            return
        if params.max_staleness_s is None and not self.can_meet_deadline(admission, params.timeout_s):
            raise OverloadRejection(admission.expected_s())

    def can_meet_deadline(self, admission: AdmissionController, timeout_s: float, count: int = 1) -> bool:
        """Return whether strong requests would probably finish within `timeout_s`. If not, count `count` rejections."""
        if admission.can_finish_within(timeout_s):
            return True
        self.rejected["deadline"] += count
        return False


class ParkedSockets:
    """The room that watches and lock waiters share."""

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self.waiters = 0
        self.watches: Sized = ()

    def require_room(self) -> None:
        """Raise a 503 error if another watch or lock waiter would take one of the node's last sockets."""
        if self.waiters + len(self.watches) >= self._count_max:
            raise overloaded(
                f"Overloaded: watches and lock waiters use {self._count_max:,} connections at this node, and its limit "
                "on open files allows no more. Nothing was done. Try another node."
            )


class LockWaiters:
    """Counts and limits the requests that are waiting for a lock at this node."""

    def __init__(self, count_max: int, admission: AdmissionController, parked: ParkedSockets) -> None:
        """Create the counter of lock waiters.

        `admission` is the admission controller for lock requests. A request does not count as load there while it
        waits.
        """
        self.count_max = count_max
        self._admission = admission
        self._parked = parked
        self.is_stopping = False
        """True once the node is shutting down and accepts no new waiters."""
        self.count = 0

    def __enter__(self) -> None:
        """Count the request as a lock waiter inside the `with` block.

        Raises a 503 error if the node is stopping or already has too many waiters.
        """
        if self.is_stopping:
            raise Problem(
                "quorum-unavailable",
                "Unavailable: this node is stopping and accepts no lock waiters. Nothing was done. Try another node.",
                outcome="not-applied",
            )
        if self.count >= self.count_max:
            raise overloaded(
                f"Overloaded: {self.count_max:,} clients are already waiting for locks at this node. "
                "Nothing was done. Try another node."
            )
        self._parked.require_room()
        self._add(1)

    def __exit__(self, *_: object) -> None:
        self._add(-1)

    def _add(self, change: int) -> None:
        self.count += change
        self._parked.waiters = self.count
        self._admission.in_flight -= change
