"""Records what a node has recently waited for, so that slow requests can be traced afterwards.

There is one record for each peer message, frame and commit, timed on the node's monotonic clock. Records are not tied
to client requests, because under load many requests share one message or commit. A record contains keys, but never
values.
"""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import repeat, takewhile
from math import inf
from operator import attrgetter
from typing import Any

import msgspec

from kvstore.cluster.protocol.messages import replication as messages
from kvstore.cluster.protocol.messages.locks import LockAcquire, LockStep
from kvstore.cluster.protocol.messages.ranges import ReadRange

LONG_WAIT_S = 0.02
"""For request tracing, waits at least this long are kept in their own buffer, where short waits cannot push them out.
"""
SHORT_WAITS_MAX = 512
"""The number of recent short waits for a peer or the disk that are kept for request tracing."""
LONG_WAITS_MAX = 4_096
"""The number of recent long waits for a peer or the disk that are kept for request tracing."""
FRAMES_MAX = 16_384
"""The number of received frames whose arrival times are kept for tracing: some seconds at full load, in a few
megabytes.
"""
KEYS_BYTES_MAX = 4_096
"""The most bytes of keys that tracing stores with one wait for a peer or the disk.

A wait with more is recorded as involving every key.
"""
COMMIT = "commit to disk"
LOAD = "read from disk"
STALL = "paused or busy"
FORWARD = "forward"
THIS_NODE = -1
"""The node id recorded for a local wait, such as a disk write, as opposed to a wait for a peer."""
ANY_KEY = b"\xfe"
"""A wildcard that stands for all keys in a tracing record. This byte never occurs in UTF-8, so it is not a real key."""
_KEY_SEPARATOR = b"\xff"
"""Separates the keys in a tracing record. This byte never occurs in UTF-8."""

TracedKeys = frozenset[bytes] | None
"""The keys that a traced request involves, including internal keys, or None if they are unknown."""


def join_keys(keys: Iterable[bytes]) -> bytes:
    """Join keys into the single bytes object that a RecordedWait stores, or return ANY_KEY if they are too long."""
    joined = _KEY_SEPARATOR.join(keys)
    return joined if len(joined) <= KEYS_BYTES_MAX else ANY_KEY


_key_of = attrgetter("key")
_RECORDED_REQUESTS: dict[type, tuple[str, Callable[[Any], bytes]]] = {
    messages.ReadRecord: ("read", _key_of),
    messages.DigestRead: ("compare versions", lambda batch: join_keys(batch.keys)),
    messages.Prepare: ("prepare", _key_of),
    messages.PrepareMany: ("prepare", lambda batch: join_keys(map(_key_of, batch.prepares))),
    messages.Accept: ("accept", _key_of),
    messages.AcceptMany: ("accept", lambda batch: join_keys(map(_key_of, batch.accepts))),
    messages.Forward: (FORWARD, _key_of),
    messages.ForwardMany: (FORWARD, lambda batch: join_keys([key for key, _ in batch.puts])),
    messages.ForwardBatches: (
        FORWARD,
        lambda many: join_keys([key for part in many.batches for key, _ in part.changes]),
    ),
    messages.Scan: ("list", lambda _: b""),
    ReadRange: ("list", lambda _: b""),
    LockAcquire: (FORWARD, lambda request: request.waiting.key),
    LockStep: (FORWARD, _key_of),
}
"""The types of peer request that clients wait for, each with its label in traces and a function to get its keys."""


class RecordedWait(msgspec.Struct, eq=False, gc=False):
    """One period in which this node waited for a peer's reply or for the disk, or in which the process stalled."""

    label: str
    keys: bytes
    start_s: float
    node_id: int = THIS_NODE
    number: int = 0
    """The number of the request on its peer connection."""
    end_s: float = inf
    replied_s: float | None = None
    """The time at which the peer sent its reply, on the peer's clock. None if no reply has arrived."""
    unanswered: dict[int, bytes] | None = None
    """After a reply to some of a request's writes, the keys of the others, by their position in the request."""

    def involves(self, keys: TracedKeys) -> bool:
        """Return True if this wait for a peer or the disk was for any of the keys, or if the keys are unknown."""
        return keys is None or bool(self.matching_keys(keys))

    def matching_keys(self, keys: frozenset[bytes]) -> frozenset[bytes]:
        """Return the subset of `keys` for which the node was waiting during this recorded period."""
        return keys if self.keys == ANY_KEY else keys.intersection(self.keys.split(_KEY_SEPARATOR))

    def overlap_s(self, from_s: float, to_s: float) -> float:
        """Return how many seconds of this wait fall between `from_s` and `to_s`."""
        return max(0.0, min(self.end_s, to_s) - max(self.start_s, from_s))

    def only_key(self, keys: TracedKeys) -> bytes | None:
        """Return the one key among `keys` for which the node was waiting, or None if there were none or several."""
        matching = self.matching_keys(
            frozenset(self.keys.split(_KEY_SEPARATOR)) - {b"", ANY_KEY} if keys is None else keys
        )
        return min(matching) if len(matching) == 1 else None


class WaitRecorder:
    """Records when a node waits for a peer or for the disk, and keeps the most recent waits for request tracing."""

    def __init__(self) -> None:
        self._open: set[RecordedWait] = set()
        self._short: deque[RecordedWait] = deque(maxlen=SHORT_WAITS_MAX)
        self._long: deque[RecordedWait] = deque(maxlen=LONG_WAITS_MAX)
        self.frames: deque[tuple[str, int, float]] = deque(maxlen=FRAMES_MAX)
        """The request frames received recently, as (peer name, number of the first request, time of reading)."""

    def begin(self, label: str, keys: bytes, now_s: float) -> RecordedWait:
        """Record that this node starts to wait for local work, such as a disk write. Pass the result to end()."""
        self._open.add(wait := RecordedWait(label, keys, now_s))
        return wait

    def begin_request(
        self, request: messages.PeerRequest, node_id: int, number: int, now_s: float
    ) -> RecordedWait | None:
        """Record the start of a wait for a peer's reply. Return None for a request type that no client waits for."""
        if (recorded := _RECORDED_REQUESTS.get(type(request))) is None:
            return None
        self._open.add(wait := RecordedWait(recorded[0], recorded[1](request), now_s, node_id, number))
        return wait

    def end(self, wait: RecordedWait, now_s: float, replied_s: float | None = None) -> None:
        """Record that a wait for a peer or the disk has ended, and keep it among the recent waits."""
        wait.end_s = now_s
        wait.replied_s = replied_s
        self._open.discard(wait)
        (self._short if now_s - wait.start_s < LONG_WAIT_S else self._long).append(wait)

    def end_part(self, wait: RecordedWait, positions: Iterable[int], now_s: float, replied_s: float) -> None:
        """Record that a peer has answered some of a request's writes. `wait` goes on for the keys of the others."""
        if wait.keys == ANY_KEY:
            return
        if wait.unanswered is None:
            wait.unanswered = dict(enumerate(wait.keys.split(_KEY_SEPARATOR)))
        answered = join_keys(map(wait.unanswered.pop, positions, repeat(b"")))
        wait.keys = join_keys(wait.unanswered.values())
        self.end(RecordedWait(wait.label, answered, wait.start_s, wait.node_id, wait.number), now_s, replied_s)

    def waits_between(self, from_s: float, to_s: float) -> list[RecordedWait]:
        """Return the recorded waits that overlap the period from `from_s` to `to_s`."""
        waits = list(self._open)
        for ended in (self._short, self._long):
            waits += takewhile(lambda wait: wait.end_s > from_s, reversed(ended))
        return [wait for wait in waits if wait.start_s < to_s]

    def request_read_s(self, peer: str, number: int) -> float | None:
        """Return when this node read the peer's request with this number, or None if that is not recorded."""
        return next((at_s for sender, first, at_s in reversed(self.frames) if sender == peer and first <= number), None)
