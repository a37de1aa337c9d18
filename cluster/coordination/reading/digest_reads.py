"""Digest reads: the strong reads that begin in one turn of the loop ask together whether replicas agree.

A strong read is answered once a majority holds the same ballot (protocol/reader.py). Where two are a majority, one of
them is this node, and its record is on its disk: then all that is missing is one ballot of one other replica, and for
all reads of a turn that ask the same one, a message and a reply. Whatever it says but "the same" is left to a
conversation of its own, as is its silence.

That this node looks at itself first does no harm: both have looked after the read began and before it ended.
"""

from __future__ import annotations

import asyncio
from typing import Protocol

from kvstore.cluster.coordination.driver import SLOW_REPLICA_S, HasDeadline, ProtocolContext
from kvstore.cluster.protocol.messages import DigestRead, DigestReply, PeerResult
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record

KEYS_MAX = 1_000
"""In one message; keys of the longest kind make a megabyte of them."""


class Reading(Protocol):
    """One read: see coordinator.py."""

    deadline_s: float

    def agreed(self, record: Record | None, other: int) -> None:
        """That replica holds the same as this node."""
        ...

    def start(self) -> None:
        """It asks for itself."""
        ...


class DigestReads:
    """Gathers the reads of one turn of the loop."""

    def __init__(self, context: ProtocolContext) -> None:
        self._context = context
        self._gathered: dict[int, _DigestRead] = {}

    def add(self, node_id: int, key: bytes, record: Record | None, reading: Reading, epoch: int) -> None:
        """Asks that replica at the end of this turn whether it holds this record, too."""
        if not self._gathered:
            asyncio.get_running_loop().call_soon(self._send)
        digest_read = self._gathered.get(node_id)
        if digest_read is None:
            digest_read = self._gathered[node_id] = _DigestRead(self._context, epoch)
        digest_read.keys.append(key)
        digest_read.readings.append((reading, record))
        if len(digest_read.keys) >= KEYS_MAX:
            del self._gathered[node_id]
            call_safely(digest_read.ask, node_id)

    def _send(self) -> None:
        gathered = self._gathered
        self._gathered = {}
        for node_id, digest_read in gathered.items():
            call_safely(digest_read.ask, node_id)


class _DigestRead(HasDeadline):
    """The question to one replica."""

    def __init__(self, context: ProtocolContext, epoch: int) -> None:
        """epoch: that of its first read, and so the oldest."""
        self._context = context
        self.epoch = epoch
        self._is_over = False
        self.keys: list[bytes] = []
        self.readings: list[tuple[Reading, Record | None]] = []

    def ask(self, node_id: int) -> None:
        """Sends it."""
        context = self._context
        first_deadline_s = min(reading.deadline_s for reading, _ in self.readings)
        self.slow_after_s = min(context.clock.monotonic_s() + SLOW_REPLICA_S, first_deadline_s)
        context.deadlines.add(self)
        context.transport.send(node_id, context.for_epoch(self.epoch, DigestRead(self.keys)), self._answered)

    def _answered(self, node_id: int, answer: PeerResult) -> None:
        if self._is_over:
            return
        if type(answer) is not DigestReply or len(answer.ballots) != len(self.readings):
            self._give_up()
            return
        for (reading, record), ballot in zip(self._end(), answer.ballots, strict=True):
            if ballot == (NONE if record is None else record.ballot):
                call_safely(reading.agreed, record, node_id)
            else:
                call_safely(reading.start)

    def _end(self) -> list[tuple[Reading, Record | None]]:
        """The readings, which nobody holds on to from now on: a slow replica's answer may be long in coming."""
        self._is_over = True
        self._context.deadlines.discard(self)
        readings = self.readings
        self.readings = []
        self.keys = []
        return readings

    def _give_up(self) -> None:
        for reading, _ in self._end():
            call_safely(reading.start)

    def on_slow_replicas(self) -> None:
        """The replica is slow: others may be faster."""
        self._give_up()
