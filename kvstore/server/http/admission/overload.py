"""Overload: what a node does when more is asked of it than it can do in time.

What is bounded: connections (`connections_max`; idle ones make room), requests under way (`requests_in_flight_max`),
and the bytes of their bodies (`body_bytes_in_flight_max`). Below that, of each kind of request as many are let in as
wait no longer than a fifth of a second, or a second where each is long by itself. That is told from how long those
before them took: cluster/admission/controller.py. Who waits for a lock is under way for minutes, does nothing, and is
counted apart.

Who is refused, in this order: nobody who watches the node, keeps a lock or gives one back; who finds too many under
way; who would wait too long among those of his kind; who asks for something strong and would miss his deadline, for
what is given up halfway has cost three nodes their work, and may be applied; who writes a key whose primary has just
said that too many wait there; whose large body finds no room.

What he is told: 503 `overloaded`, before anything is done, and in Retry-After how long those of his kind take now. A
client that is well behaved hears it at once. Some hundred that come back as soon as they are refused would keep a node
busy with nothing but refusing them, so theirs are held for a moment; those who come at their own pace would only open
more connections for it. Which kind they are is found out (Holding).
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum, auto
from functools import lru_cache

from kvstore.cluster.admission.controller import AdmissionController
from kvstore.cluster.model.consistency import Level
from kvstore.server.http.parsing.bodies import BodyReader
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.responses.response import Problem, Response, overloaded, problem_response

VITAL = "vital"
"""The kind of requests that are never refused."""
NODE = "node"
"""The kind of pages about the node and its cluster: there are few of them."""
LONG_TARGET_S = 1.0
"""The wait that is kept by pages and batches, which are up to a thousand operations each."""
WAITERS_MAX = 10_000
"""Who waits costs its connection and some kilobytes. Beyond this the last in line would wait longer than anyone may."""
WAITERS_SHARE = 0.75
"""The share of a node's connections that may wait for locks. Were all of them to, no holder could get in to release."""
OVERLOADED_DETAIL = (
    "More is asked of this node than it can do in good time; nothing was done. Try again after Retry-After, and after "
    "a longer pause each time, or ask another node."
)
_ID = b"|request id|"


class OverloadRejection(Exception):
    """There is too much to do for one more request of its kind."""

    def __init__(self, wait_s: float = 0.0, admission: AdmissionController | None = None) -> None:
        """wait_s: how long those of its kind take. admission: that of its kind, where that is full."""
        super().__init__()
        self.wait_s = wait_s
        self.admission = admission

    def response(self, method: str, receipt: str, request_id: str) -> Response:
        """What is told, with this KV-Receipt, if any."""
        answer = _rendered(method, max(1, math.ceil(self.wait_s)), receipt)
        return Response(answer.status, answer.headers, answer.body.replace(_ID, request_id.encode("ascii")))


@lru_cache(64)
def _rendered(method: str, wait_s: int, receipt: str) -> Response:
    """There are the most of these when there is least time for them, so each is rendered once: all that changes is the
    request's id, which needs no escape in JSON."""
    problem = overloaded(OVERLOADED_DETAIL, float(wait_s))
    problem.receipt = receipt
    return problem_response(problem, method, _ID.decode())


class OverloadController:
    """Lets requests in, or not."""

    def __init__(
        self,
        requests_max: int,
        connections_max: int,
        bodies: BodyReader,
        opened: Callable[[], int],
    ) -> None:
        """opened: how many connections there ever were."""
        self._requests_max = requests_max
        self.lag = LoopLagMonitor()
        self.reads = AdmissionController(lag_s=self._lag_s)
        self.writes = AdmissionController(
            lag_s=self._lag_s, bytes_in_flight=lambda: bodies.bytes_in_flight + bodies.bytes_expected
        )
        bodies.bytes_limit = lambda: self.writes.bytes_limit
        self.locks = AdmissionController(lag_s=self._lag_s)
        self.kinds: Mapping[str, AdmissionController] = {
            "read": self.reads,
            "write": self.writes,
            "lock": self.locks,
            "page": AdmissionController(target_s=LONG_TARGET_S, lag_s=self._lag_s),
            "batch": AdmissionController(target_s=LONG_TARGET_S, lag_s=self._lag_s),
        }
        """What is long for one is short for another."""
        self.waiters = LockWaiters(min(WAITERS_MAX, int(connections_max * WAITERS_SHARE)), self.locks)
        self.starting_watches = 0
        self.rejection_delay = RejectionDelay(opened)
        self.hot_keys = HotKeys()
        self.rejected = Counter(slow=0, full=0, deadline=0, key=0)
        """Requests, by what stood against them."""

    def _lag_s(self) -> float:
        return self.lag.lag_s

    def active_requests(self, in_flight: int) -> int:
        """Of so many requests under way, those that don't only wait for a lock or a watch, or with their refusal."""
        return in_flight - self.waiters.count - self.rejection_delay.delayed_count - self.starting_watches

    def admit(self, kind: str, in_flight: int, now_s: float) -> AdmissionController | None:
        """Admit a request. Raises OverloadRejection."""
        if kind == VITAL:
            return None
        if self.active_requests(in_flight) > self._requests_max:
            self.rejected["full"] += 1
            raise OverloadRejection
        admission = self.kinds.get(kind)
        if admission is None:
            return None
        if admission.is_full(now_s):
            self.rejected["slow"] += 1
            raise OverloadRejection(admission.expected_s(), admission)
        return admission

    def check_hot_key(self, key: bytes, now_s: float) -> None:
        """Of a plain write: raises OverloadRejection where too many wait at its key."""
        if wait_s := self.hot_keys.wait_s(key, now_s):
            self.rejected["key"] += 1
            raise OverloadRejection(wait_s)

    def check_deadline(self, admission: AdmissionController, choice: QueryParams) -> None:
        """Of a strong request for a key: raises OverloadRejection where it would probably miss it."""
        if admission not in (self.reads, self.writes) or choice.level is not Level.STRONG:
            return
        if not self.can_meet_deadline(admission, choice.timeout_s):
            raise OverloadRejection(admission.expected_s())

    def can_meet_deadline(self, admission: AdmissionController, timeout_s: float, count: int = 1) -> bool:
        """Whether so many strong requests are likely to end in that time; counts them as refused where not."""
        if admission.can_finish_within(timeout_s):
            return True
        self.rejected["deadline"] += count
        return False

    def rejects_again(self, admission: AdmissionController, now_s: float) -> bool:
        """Whether one more of a kind that was full is refused at once, too; counts it if so."""
        if self.rejection_delay.delay_s or not admission.is_full(now_s):
            return False
        self.rejected["slow"] += 1
        self.rejection_delay.on_rejection(now_s)
        return True


HOT_S = 0.05
HOT_SHARE = 0.25
"""How long a key is taken for hot by its primary's word, and of the wait there: so its line is never empty for that."""
HOT_KEYS_MAX = 1_000


class HotKeys:
    """Keys at which too many writes wait. Their primary would drown in refusing what all nodes hand on to it."""

    def __init__(self) -> None:
        self._waits: dict[bytes, tuple[float, float]] = {}
        """Until when it is believed, and how long the wait was."""

    def record_rejection(self, key: bytes, wait_s: float, timeout_s: float) -> None:
        """The primary has refused a plain write, for it would have waited so long."""
        if wait_s >= timeout_s:
            return  # too long for this one
        if len(self._waits) >= HOT_KEYS_MAX:
            self._waits.clear()
        self._waits[key] = asyncio.get_running_loop().time() + min(HOT_S, HOT_SHARE * wait_s), wait_s

    def wait_s(self, key: bytes, now_s: float) -> float:
        """How long a write would wait, where that is known to be too long; else 0."""
        if not self._waits or (found := self._waits.get(key)) is None:
            return 0.0
        until_s, wait_s = found
        if now_s < until_s:
            return wait_s
        del self._waits[key]
        return 0.0


class LockWaiters:
    """Those who wait for a lock here, and whether one more may."""

    def __init__(self, count_max: int, admission: AdmissionController) -> None:
        """admission: of requests about locks, of which who waits is none that is under way."""
        self.count_max = count_max
        self._admission = admission
        self.is_stopping = False
        """From then on nobody may wait here."""
        self.count = 0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """One place to wait, for as long as the block lasts. Raises Problem quorum-unavailable or overloaded."""
        if self.is_stopping:
            detail = "This node is stopping, and nobody can wait here any more; nothing was done. Ask another node."
            raise Problem("quorum-unavailable", detail, outcome="not-applied")
        if self.count >= self.count_max:
            raise overloaded(f"{self.count_max:,} wait for locks at this node already; nothing was done. Ask another.")
        self._count(1)
        try:
            yield
        finally:
            self._count(-1)

    def _count(self, more: int) -> None:
        self.count += more
        self._admission.in_flight -= more


WINDOW_S = 0.1
"""Counts are looked at so often, or once in a hold, where that is longer: those who are held come in waves."""
OBSERVE_S = 1.0
OBSERVE_AGAIN_S = 0.2
TRIAL_RATIO = 3.0
"""So many refusals for each answer, for so long (the shorter time where it has helped), and it is tried. Twice the load
makes two, or four where its clients share the machine with the nodes."""
TARGET_RATIO = 2.0
"""So many are left for each answer where holding helps."""
HARMLESS_PER_S = 500.0
"""So many are none too many: they cost nobody anything."""
TRIAL_DELAY_S = 0.2
"""How long refusals are held on trial, at first."""
TRIAL_WARMUP_S = 0.1
"""Of a trial, beside one hold: first come those who were refused before it."""
TRIAL_DELAYS_MEASURED = 2
"""So long is counted what comes: they come in waves."""
SUCCESS_SHARE = 0.6
"""Of the refusals before it, what may come in a trial that has shown that holding helps."""
DELAY_S_MIN = 0.01
DELAY_S_MAX = 0.4
"""The longest is less than the patience of common clients by half."""
INCREASE_FACTOR = 1.5
DECREASE_FACTOR = 0.95
"""From one window to the next."""
INEFFECTIVE_WINDOWS_MAX = 8
"""So many in a row in which as many came as the trial would not have passed, and it is no help any more."""
OPENED_PER_S_MAX = 500.0
"""Connections that may be opened while refusals are held: new clients come all the time."""
BACKOFF_S = 5.0
BACKOFF_S_MAX = 20.0
"""Between two trials; twice as long after each that was in vain, for one of them costs those who come at their own pace
thousands of connections."""
TRIAL_WINDOW_S = 0.05
"""How often a trial is looked at."""
STALE_S = 1.0
"""A window that ended so long ago says that nobody was refused since."""


class _Stage(Enum):
    AT_ONCE = auto()
    TRIAL = auto()
    HOLDING = auto()


class _Counts:
    """What came in some time."""

    __slots__ = ("answers", "refusals", "seconds")

    def __init__(self) -> None:
        self.refusals = self.answers = 0
        self.seconds = 0.0

    def add(self, other: _Counts) -> None:
        self.refusals += other.refusals
        self.answers += other.answers
        self.seconds += other.seconds

    @property
    def refusals_per_s(self) -> float:
        return self.refusals / self.seconds

    def are_many(self, share: float) -> bool:
        """Whether there were more refusals than that for each answer."""
        return self.refusals > max(HARMLESS_PER_S * self.seconds, share * self.answers)


class RejectionDelay:
    """How long a refusal is held. Pure; times are of one monotonic clock, in seconds.

    Where there are several times as many refusals as answers, they are held on trial. Where fewer come then, holding
    goes on, for as long as there are too many; where not, the longest hold is tried, too: very many clients come often
    even so. Where that is in vain, or where connections are opened meanwhile, it ends, and is tried again some seconds
    later, after a longer time each time.
    """

    __slots__ = (
        "_again_s",
        "_before_per_s",
        "_counts",
        "_ends_s",
        "_opened",
        "_opened_so_far",
        "_pause_s",
        "_stage",
        "_sum",
        "_vain",
        "_watch_s",
        "delay_s",
        "delayed_count",
    )  # fmt: skip

    def __init__(self, opened: Callable[[], int]) -> None:
        """opened: how many connections were ever opened."""
        self._opened_so_far = opened
        self._opened = 0
        self._ends_s = self._again_s = float("-inf")
        self._counts = _Counts()
        """Of this window."""
        self._watch_s = OBSERVE_S
        self._pause_s = BACKOFF_S
        self._before_per_s = 0.0
        """Refusals before the trial."""
        self.delayed_count = 0
        """Refusals that wait now; counted by whoever lets them."""
        self.delay_s = 0.0
        self._enter(_Stage.AT_ONCE, 0.0)

    def on_rejection(self, now_s: float) -> float:
        """One more is refused: how long that one is held."""
        if now_s >= self._ends_s:
            self._close(now_s)
        self._counts.refusals += 1
        return self.delay_s

    def on_response(self) -> None:
        """One was done, or failed in its own way."""
        self._counts.answers += 1

    def _enter(self, stage: _Stage, hold_s: float) -> None:
        self._stage = stage
        self.delay_s = hold_s
        self._sum = _Counts()
        self._vain = 0

    @property
    def _window_s(self) -> float:
        return TRIAL_WINDOW_S if self._stage is _Stage.TRIAL else max(WINDOW_S, self.delay_s)

    def _close(self, now_s: float) -> None:
        """The end of a window. The first refusal after its time ends it, so it may have been longer than others."""
        counts = self._counts
        self._counts = _Counts()
        counts.seconds = now_s - self._ends_s + self._window_s
        opened = self._opened_so_far() - self._opened
        self._opened += opened
        if now_s - self._ends_s > STALE_S:
            self._pause_s = BACKOFF_S
            self._again_s = min(self._again_s, now_s + BACKOFF_S)
            self._enter(_Stage.AT_ONCE, 0.0)
        elif self._stage is _Stage.AT_ONCE:
            self._watch(counts, now_s)
        elif opened > OPENED_PER_S_MAX * max(WINDOW_S, counts.seconds):
            self._let_go(now_s)
        elif self._stage is _Stage.TRIAL:
            self._try(counts, now_s)
        else:
            self._adjust(counts, now_s)
        self._ends_s = now_s + self._window_s

    def _watch(self, counts: _Counts, now_s: float) -> None:
        self._sum.add(counts)
        if self._sum.seconds < self._watch_s:
            return
        if self._sum.are_many(TRIAL_RATIO) and now_s >= self._again_s:
            self._before_per_s = self._sum.refusals_per_s
            self._begin_trial(TRIAL_DELAY_S)
        else:
            self._enter(_Stage.AT_ONCE, 0.0)

    def _begin_trial(self, hold_s: float) -> None:
        self._enter(_Stage.TRIAL, hold_s)
        self._sum.seconds = -(TRIAL_WARMUP_S + hold_s)

    def _try(self, counts: _Counts, now_s: float) -> None:
        if self._sum.seconds < 0:
            self._sum.seconds = max(0.0, self._sum.seconds + counts.seconds)
            return
        self._sum.add(counts)
        if self._sum.seconds < TRIAL_DELAYS_MEASURED * self.delay_s:
            return
        if self._sum.refusals_per_s <= SUCCESS_SHARE * self._before_per_s:
            self._watch_s = OBSERVE_AGAIN_S
            self._pause_s = BACKOFF_S
            self._enter(_Stage.HOLDING, self.delay_s)
        elif self.delay_s < DELAY_S_MAX:
            self._begin_trial(DELAY_S_MAX)
        else:
            self._let_go(now_s)

    def _adjust(self, counts: _Counts, now_s: float) -> None:
        are_many = counts.are_many(TARGET_RATIO)
        was_longest = self.delay_s == DELAY_S_MAX
        is_vain = are_many and was_longest and counts.refusals_per_s > SUCCESS_SHARE * self._before_per_s
        self.delay_s = min(self.delay_s * INCREASE_FACTOR, DELAY_S_MAX) if are_many else self.delay_s * DECREASE_FACTOR
        self._vain = self._vain + 1 if is_vain else 0
        if self._vain == INEFFECTIVE_WINDOWS_MAX:
            self._let_go(now_s)
        elif self.delay_s < DELAY_S_MIN:
            self._enter(_Stage.AT_ONCE, 0.0)

    def _let_go(self, now_s: float) -> None:
        """It does not help: refusals go out at once, for some time in any case."""
        self._again_s = now_s + self._pause_s
        self._watch_s = OBSERVE_S
        self._pause_s = min(2 * self._pause_s, BACKOFF_S_MAX)
        self._enter(_Stage.AT_ONCE, 0.0)


LAG_INTERVAL_S = 0.05
LAG_SAMPLES = 5
"""The middle one of so many counts: one long turn, or a process that was stopped, is over once it is noticed."""


class LoopLagMonitor:
    """How far the event loop is behind: a timer that should come every so often, and how late it does.

    What clients send while the loop is behind lies in socket buffers, where nobody sees it; it has waited that long
    when it begins.
    """

    def __init__(self) -> None:
        self._late_s: deque[float] = deque(maxlen=LAG_SAMPLES)
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = 0.0
        self.lag_s = 0.0
        """What the loop has been behind in the last quarter of a second."""
        self.on_sample: Callable[[float], None] = lambda late_s: None

    def start(self) -> None:
        """Begins to watch."""
        self._due_s = time.monotonic() + LAG_INTERVAL_S
        self._timer = asyncio.get_running_loop().call_later(LAG_INTERVAL_S, self._woken)

    def stop(self) -> None:
        """Ends it."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _woken(self) -> None:
        self._late_s.append(max(0.0, time.monotonic() - self._due_s))
        self.lag_s = sorted(self._late_s)[len(self._late_s) // 2]
        self.on_sample(self._late_s[-1])
        self.start()
