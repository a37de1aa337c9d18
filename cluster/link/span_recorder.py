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

LONG_S = 0.02
"""Longer waits are kept apart, so that a flood of short ones does not push them out."""
SHORT_MAX = 512
LONG_MAX = 4_096
FRAMES_MAX = 16_384
"""Some seconds of what matters under full load, in a few megabytes."""
KEYS_BYTES_MAX = 4_096
"""A wait for more keys counts for every key."""
COMMIT = "commit to disk"
LOAD = "read from disk"
STALL = "paused or busy"
FORWARD = "forward"
HERE = -1
"""In place of a peer's slot."""
ANY_KEY = b"\xfe"
_BETWEEN = b"\xff"
"""Neither is in any UTF-8."""

Keys = frozenset[bytes] | None
"""Those that a request is about, the cluster's own too; None where they are not known, and any may be."""


def joined(keys: Iterable[bytes]) -> bytes:
    """As a Wait has them: one object, however many they are."""
    together = _BETWEEN.join(keys)
    return together if len(together) <= KEYS_BYTES_MAX else ANY_KEY


_NOTED: dict[type, tuple[str, Callable[[Any], bytes]]] = {
    messages.Read: ("read", lambda one: one.key),
    messages.DigestRead: ("compare versions", lambda many: joined(many.keys)),
    messages.Prepare: ("prepare", lambda one: one.key),
    messages.PrepareMany: ("prepare", lambda many: joined([one.key for one in many.prepares])),
    messages.Accept: ("accept", lambda one: one.key),
    messages.AcceptMany: ("accept", lambda many: joined([one.key for one in many.accepts])),
    messages.Forward: (FORWARD, lambda one: one.key),
    messages.ForwardMany: (FORWARD, lambda many: joined([key for key, _ in many.puts])),
    messages.Scan: ("list", lambda _: b""),
    LockAcquire: (FORWARD, lambda one: one.waiting.key),
    LockStep: (FORWARD, lambda one: one.key),
}
"""The messages that applications wait for: what each is called, and its keys."""


class Wait(msgspec.Struct, eq=False, gc=False):
    """For a peer's reply, for the disk, or for this process to go on."""

    what: str
    keys: bytes
    began_s: float
    node_id: int = HERE
    number: int = 0
    """Of the message, on its connection."""
    ended_s: float = inf
    replied_s: float | None = None
    """When the reply left, by the peer's clock; None without one."""

    def is_for(self, keys: Keys) -> bool:
        """Whether it is about any of them."""
        return keys is None or bool(self.among(keys))

    def among(self, keys: frozenset[bytes]) -> frozenset[bytes]:
        """Those that it is about."""
        return keys if self.keys == ANY_KEY else keys.intersection(self.keys.split(_BETWEEN))

    def within_s(self, from_s: float, to_s: float) -> float:
        """How much of it lies in that time."""
        return max(0.0, min(self.ended_s, to_s) - max(self.began_s, from_s))

    def only_key(self, keys: Keys) -> bytes | None:
        """The one of them that it is about, where it is just one."""
        own = self.among(frozenset(self.keys.split(_BETWEEN)) - {b"", ANY_KEY} if keys is None else keys)
        return min(own) if len(own) == 1 else None


class Recorder:
    """One node's."""

    def __init__(self) -> None:
        self._open: set[Wait] = set()
        self._short: deque[Wait] = deque(maxlen=SHORT_MAX)
        self._long: deque[Wait] = deque(maxlen=LONG_MAX)
        self.frames: deque[tuple[str, int, float]] = deque(maxlen=FRAMES_MAX)
        """Those that peers have sent: who, the number of the first request, and when it was read."""

    def begin(self, what: str, keys: bytes, now_s: float) -> Wait:
        """A wait at this node, to be ended."""
        self._open.add(wait := Wait(what, keys, now_s))
        return wait

    def sent(self, request: messages.Request, node_id: int, number: int, now_s: float) -> Wait | None:
        """The same for a peer; None for a message that no application waits for."""
        if (noted := _NOTED.get(type(request))) is None:
            return None
        self._open.add(wait := Wait(noted[0], noted[1](request), now_s, node_id, number))
        return wait

    def end(self, wait: Wait, now_s: float, replied_s: float | None = None) -> None:
        """It is over."""
        wait.ended_s = now_s
        wait.replied_s = replied_s
        self._open.discard(wait)
        (self._short if now_s - wait.began_s < LONG_S else self._long).append(wait)

    def between(self, from_s: float, to_s: float) -> list[Wait]:
        """The waits of which some part lies in that time."""
        waits = list(self._open)
        for ended in (self._short, self._long):
            waits += takewhile(lambda wait: wait.ended_s > from_s, reversed(ended))
        return [wait for wait in waits if wait.began_s < to_s]

    def read_at_s(self, peer: str, number: int) -> float | None:
        """When that request of a peer was read; None where it is forgotten."""
        return next((at_s for who, first, at_s in reversed(self.frames) if who == peer and first <= number), None)
