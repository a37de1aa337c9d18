"""The recorder: what this node has waited for lately, by its monotonic clock. It keeps keys, and never a value.

It knows nothing of requests. There is a note for each message, frame and commit, which under load are shared by many.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import takewhile
from math import inf
from typing import Any

import msgspec

from kvstore.cluster.protocol import messages
from kvstore.cluster.protocol.lock_messages import LockAcquire, LockStep

LONG_WAIT_S = 0.02
"""Longer waits are kept apart, so that a flood of short ones does not push them out."""
SHORT_WAITS_MAX = 512
LONG_WAITS_MAX = 4_096
FRAMES_MAX = 16_384
"""Some seconds of what matters under full load, in a few megabytes."""
KEYS_BYTES_MAX = 4_096
"""A wait for more keys counts for every key."""
COMMIT = "commit to disk"
LOAD = "read from disk"
STALL = "paused or busy"
FORWARD = "forward"
THIS_NODE = -1
"""In place of a peer's slot."""
ANY_KEY = b"\xfe"
_KEY_SEPARATOR = b"\xff"
"""Neither is in any UTF-8."""

TracedKeys = frozenset[bytes] | None
"""Those that a request is about, the cluster's own too; None where they are not known, and any may be."""


def join_keys(keys: Iterable[bytes]) -> bytes:
    """As a Wait has them: one object, however many they are."""
    joined = _KEY_SEPARATOR.join(keys)
    return joined if len(joined) <= KEYS_BYTES_MAX else ANY_KEY


_RECORDED_REQUESTS: dict[type, tuple[str, Callable[[Any], bytes]]] = {
    messages.ReadRecord: ("read", lambda request: request.key),
    messages.DigestRead: ("compare versions", lambda batch: join_keys(batch.keys)),
    messages.Prepare: ("prepare", lambda request: request.key),
    messages.PrepareMany: ("prepare", lambda batch: join_keys([request.key for request in batch.prepares])),
    messages.Accept: ("accept", lambda request: request.key),
    messages.AcceptMany: ("accept", lambda batch: join_keys([request.key for request in batch.accepts])),
    messages.Forward: (FORWARD, lambda request: request.key),
    messages.ForwardMany: (FORWARD, lambda batch: join_keys([key for key, _ in batch.puts])),
    messages.Scan: ("list", lambda _: b""),
    LockAcquire: (FORWARD, lambda request: request.waiting.key),
    LockStep: (FORWARD, lambda request: request.key),
}
"""The messages that applications wait for: what each is called, and its keys."""


class RecordedWait(msgspec.Struct, eq=False, gc=False):
    """For a peer's reply, for the disk, or for this process to go on."""

    label: str
    keys: bytes
    start_s: float
    node_id: int = THIS_NODE
    number: int = 0
    """Of the message, on its connection."""
    end_s: float = inf
    replied_s: float | None = None
    """When the reply left, by the peer's clock; None without one."""

    def involves(self, keys: TracedKeys) -> bool:
        """Whether it is about any of them."""
        return keys is None or bool(self.matching_keys(keys))

    def matching_keys(self, keys: frozenset[bytes]) -> frozenset[bytes]:
        """Those that it is about."""
        return keys if self.keys == ANY_KEY else keys.intersection(self.keys.split(_KEY_SEPARATOR))

    def overlap_s(self, from_s: float, to_s: float) -> float:
        """How much of it lies in that time."""
        return max(0.0, min(self.end_s, to_s) - max(self.start_s, from_s))

    def only_key(self, keys: TracedKeys) -> bytes | None:
        """The one of them that it is about, where it is just one."""
        matching = self.matching_keys(
            frozenset(self.keys.split(_KEY_SEPARATOR)) - {b"", ANY_KEY} if keys is None else keys
        )
        return min(matching) if len(matching) == 1 else None


class WaitRecorder:
    """One node's."""

    def __init__(self) -> None:
        self._open: set[RecordedWait] = set()
        self._short: deque[RecordedWait] = deque(maxlen=SHORT_WAITS_MAX)
        self._long: deque[RecordedWait] = deque(maxlen=LONG_WAITS_MAX)
        self.frames: deque[tuple[str, int, float]] = deque(maxlen=FRAMES_MAX)
        """Those that peers have sent: who, the number of the first request, and when it was read."""

    def begin(self, label: str, keys: bytes, now_s: float) -> RecordedWait:
        """A wait at this node, to be ended."""
        self._open.add(wait := RecordedWait(label, keys, now_s))
        return wait

    def begin_request(
        self, request: messages.PeerRequest, node_id: int, number: int, now_s: float
    ) -> RecordedWait | None:
        """The same for a peer; None for a message that no application waits for."""
        if (recorded := _RECORDED_REQUESTS.get(type(request))) is None:
            return None
        self._open.add(wait := RecordedWait(recorded[0], recorded[1](request), now_s, node_id, number))
        return wait

    def end(self, wait: RecordedWait, now_s: float, replied_s: float | None = None) -> None:
        """It is over."""
        wait.end_s = now_s
        wait.replied_s = replied_s
        self._open.discard(wait)
        (self._short if now_s - wait.start_s < LONG_WAIT_S else self._long).append(wait)

    def waits_between(self, from_s: float, to_s: float) -> list[RecordedWait]:
        """The waits of which some part lies in that time."""
        waits = list(self._open)
        for ended in (self._short, self._long):
            waits += takewhile(lambda wait: wait.end_s > from_s, reversed(ended))
        return [wait for wait in waits if wait.start_s < to_s]

    def request_read_s(self, peer: str, number: int) -> float | None:
        """When that request of a peer was read; None where it is forgotten."""
        return next((at_s for sender, first, at_s in reversed(self.frames) if sender == peer and first <= number), None)
