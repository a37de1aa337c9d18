"""The types of the arguments that many client methods share: consistency, durations, data and fencing tokens."""

from collections.abc import Buffer
from datetime import timedelta
from typing import Literal, Protocol

import msgspec

Consistency = Literal["strong", "weak", "eventual"]
"""The consistency level of a request.

A "strong" request is linearizable, and needs a majority of the key's replicas. A "weak" or an "eventual" request needs
only one replica by default, so it is faster and survives more failures, but a read may return stale data.
"""
Count = int | Literal["one", "local", "quorum", "all"]
"""How many replicas must respond to a read (`r`), or must have a write on disk (`w`)."""
Duration = float | timedelta | str
"""A TTL, a timeout or a waiting time: a number of seconds, a `timedelta`, or text such as "30", "250ms" or "5m".

The units of a text are `ms`, `s`, `m`, `h` and `d`. A text without a unit is a number of seconds.
"""

Data = Buffer | str
"""The types that are accepted as a value: text, or a buffer such as bytes, a bytearray or a memoryview."""


class Fence(msgspec.Struct, frozen=True):
    """A fencing token with the name of its lock, for the `fence` argument of reads and writes.

    Each acquisition of a lock gets a higher token than all earlier ones. A key remembers the highest token that was
    used with it and rejects lower ones, so a paused holder cannot overwrite the work of the next one.

    The `fenced` attribute of a lock names that same lock in every namespace. In a `Fence` that you construct, the name
    is relative to the namespace of the client that you pass it to.
    """

    lock: str
    """The name of the lock or the election."""
    fence: int
    """The fencing token that the holder got when it acquired the lock."""


class Fencing(Protocol):
    """A held lock or election, which the `fence` argument of reads and writes accepts in place of a Fence."""

    @property
    def fenced(self) -> Fence:
        """The lock's name and fencing token. Raises LockLost if the lock is no longer held."""
