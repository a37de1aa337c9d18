"""Holds back the client writes that this node coordinates while a snapshot listing marks and seals their key range.

A hold delays new writes and transactions that touch its range, and reports when the running ones have finished. It only
helps a listing to finish: a listing is correct even if a node misses a hold or ends it early.

All holds of a node share one period, which begins with the first hold and ends with the last release or at its time
limit. No write waits beyond the end of the period. A gap follows. The holds that are requested late in the period or
during the gap begin together after it.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf

from kvstore.cluster.model.key_set import KeySet
from kvstore.cluster.protocol.messages.replication import Respond
from kvstore.cluster.protocol.messages.snapshots import HoldReply, HoldWrites, ReleaseWrites
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import call_safely, set_result_once
from kvstore.cluster.write_path.batch import RunningWrites
from kvstore.cluster.write_path.hooks import WriteHooks

DRAIN_SHARE = 0.75
"""A hold waits for running writes for this fraction of its period. The rest is kept for the mark and the seal."""
GAP_SHARE = 0.5
"""The gap after a period of holds, as a fraction of the time that the period took."""


@dataclass(slots=True)
class _Hold:
    request: HoldWrites
    keys: KeySet
    reply: Callable[[HoldReply], None] | None
    """Sends the reply to the request. It is None once the reply has been sent."""
    awaited: set[RunningWrites] = field(default_factory=set)


class WriteGate:
    """Delays the new writes of this node's coordinator while their keys are held. It is attached only in that time."""

    def __init__(self, clock: Clock, hooks: WriteHooks, running: Collection[RunningWrites]) -> None:
        self._now_s = clock.monotonic_s
        self._hooks = hooks
        self._running = running
        self.holds: dict[str, _Hold] = {}
        """The holds of the current period, by name. It is empty between periods."""
        self._requested: dict[str, _Hold] = {}
        """The holds that wait for the next period."""
        self._held = KeySet(())
        self._waiting: list[tuple[Sequence[bytes], float, Callable[[], None]]] = []
        """The keys and the deadline of each delayed write, and the function that starts it."""
        self._began_s = 0.0
        self._length_s = 0.0
        self._gap_end_s = -inf
        self._timer: asyncio.TimerHandle | None = None
        self.delayed = 0
        """The number of writes and transactions that have waited for a hold since this node started."""

    # -- writes ------------------------------------------------------------------------------------------------------

    def _must_wait(self, key: bytes, timeout_s: float) -> bool:
        """Return True if the key is held. A write that could time out while it waits is let through."""
        return key in self._held and self._now_s() + timeout_s > self._began_s + self._length_s

    def _delay(self, keys: Sequence[bytes], timeout_s: float, begin: Callable[[Sequence[int]], None]) -> None:
        free: list[int] = []
        held: list[int] = []
        for index, key in enumerate(keys):
            (held if self._must_wait(key, timeout_s) else free).append(index)
        if held:
            self.delayed += 1
            self._waiting.append(([keys[index] for index in held], self._now_s() + timeout_s, partial(begin, held)))
        if free:
            begin(free)

    async def _wait(self, keys: Sequence[bytes], timeout_s: float) -> float:
        if not any(self._must_wait(key, timeout_s) for key in keys):
            return timeout_s
        deadline_s = self._now_s() + timeout_s
        self.delayed += 1
        released: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((keys, deadline_s, partial(set_result_once, released, None)))
        await released
        return max(deadline_s - self._now_s(), 0.001)

    def _on_finished(self, running: RunningWrites) -> None:
        for hold in self.holds.values():
            hold.awaited.discard(running)
            if hold.reply is not None and not hold.awaited:
                # The callback of the finished write may start another, such as the retry of an unlock.
                asyncio.get_running_loop().call_soon(self._reply_if_drained, hold)

    # -- holds -------------------------------------------------------------------------------------------------------

    def handle(self, request: HoldWrites | ReleaseWrites, respond: Respond, token: int) -> None:
        """Begin or end a hold for a listing that this node or a peer coordinates."""
        self._end([request.hold])  # This includes an earlier copy of a duplicated HoldWrites.
        if isinstance(request, ReleaseWrites):
            respond(token, HoldReply(is_drained=False))
        else:
            self._requested[request.hold] = _Hold(request, KeySet(request.ranges), partial(respond, token))
        self._advance()

    def _advance(self) -> None:
        """Begin the requested holds unless they must wait, end those whose time is up, and set the timer."""
        now_s = self._now_s()
        if self.holds and now_s >= self._began_s + self._length_s:
            self._end(list(self.holds))
        is_too_late = bool(self.holds) and now_s >= self._began_s + DRAIN_SHARE * self._length_s
        if self._requested and now_s >= self._gap_end_s and not is_too_late:
            self._begin_requested(now_s)
        next_s = self._gap_end_s if self._requested else inf
        if self.holds:
            next_s = self._began_s + DRAIN_SHARE * self._length_s
            if now_s >= next_s:
                next_s = self._began_s + self._length_s
                for hold in list(self.holds.values()):
                    _reply(hold, is_drained=self._is_drained(hold))
        if self._timer is not None:
            self._timer.cancel()
        # Timers have a resolution of a millisecond, and may fire early by less than that.
        delay_s = max(next_s - now_s, 0.001)
        self._timer = None if next_s == inf else asyncio.get_running_loop().call_later(delay_s, self._advance)

    def _begin_requested(self, now_s: float) -> None:
        if not self.holds:
            self._began_s = now_s
            self._length_s = 0.0
        for hold in self._requested.values():
            self._length_s = max(self._length_s, hold.request.length_ms / 1000)
            asyncio.get_running_loop().call_soon(self._reply_if_drained, hold)
        self.holds |= self._requested
        self._requested = {}
        self._update_held()
        self._start_waiting()  # A longer period can end after the deadline of a waiting write.

    def _reply_if_drained(self, hold: _Hold) -> None:
        if self._is_drained(hold):
            _reply(hold, is_drained=True)

    def _is_drained(self, hold: _Hold) -> bool:
        if hold.reply is not None and not hold.awaited:
            hold.awaited = {writes for writes in self._running if any(key in hold.keys for key, _ in writes.items)}
        return not hold.awaited

    def _end(self, names: Iterable[str]) -> None:
        """End some holds, and start the writes that no other hold delays."""
        held_before = len(self.holds)
        for name in names:
            if hold := self.holds.pop(name, None) or self._requested.pop(name, None):
                _reply(hold, is_drained=False)
        if len(self.holds) == held_before:
            return
        if not self.holds:
            now_s = self._now_s()
            self._gap_end_s = now_s + GAP_SHARE * min(now_s - self._began_s, self._length_s)
        self._update_held()
        self._start_waiting()

    def _start_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for keys, deadline_s, begin in waiting:
            if any(self._must_wait(key, deadline_s - self._now_s()) for key in keys):
                self._waiting.append((keys, deadline_s, begin))
            else:
                call_safely(begin)

    def _update_held(self) -> None:
        self._held = KeySet(keys for hold in self.holds.values() for keys in hold.request.ranges)
        self._hooks.delay = self._delay if self.holds else None
        self._hooks.wait = self._wait if self.holds else None
        self._hooks.on_finished = self._on_finished if self.holds else None


def _reply(hold: _Hold, *, is_drained: bool) -> None:
    reply, hold.reply = hold.reply, None
    if reply is not None:
        reply(HoldReply(is_drained))
