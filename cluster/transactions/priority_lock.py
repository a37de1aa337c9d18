"""Precedence: how a transaction gets keys that others want, too. Only speed and fairness rest on this.

To wait for keys one by one takes a round for each, and a hundred rounds with all the keys before held. So one attempt
of the cluster at a time may wait for all of its keys at once: that which has locked the register PRECEDENCE. Who holds
keys and meets it gives way (coordination/writing/lines.py), so that nobody waits in a circle.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from contextlib import contextmanager
from enum import Enum, auto

from kvstore.cluster.model.keys import REGISTER_PREFIX

PRIORITY_LOCK_KEY = REGISTER_PREFIX + b"precedence"
IN_ORDER_KEYS_MAX = 12
"""With more, its rounds take longer than to wait for precedence, which keys that have nothing in common share."""
IN_ORDER_TRIES = 3
"""Who had to give way so often asks for precedence, too."""


class LockStrategy(Enum):
    """How an attempt asks for its keys."""

    AT_ONCE = auto()
    """And waits for none."""
    IN_ORDER = auto()
    WITH_PRIORITY = auto()


class LockStrategyChooser:
    """Chooses them, for one node."""

    def __init__(self) -> None:
        self._contested: list[Set[bytes]] = []

    def choose(self, keys: Set[bytes], conflicts: int) -> LockStrategy:
        """For the next attempt at these keys, after so many that have met others."""
        if len(keys) > IN_ORDER_KEYS_MAX:
            is_uncontended = not conflicts and all(keys.isdisjoint(others) for others in self._contested)
            return LockStrategy.AT_ONCE if is_uncontended else LockStrategy.WITH_PRIORITY
        if not conflicts:
            return LockStrategy.AT_ONCE
        return LockStrategy.WITH_PRIORITY if conflicts > IN_ORDER_TRIES and len(keys) > 1 else LockStrategy.IN_ORDER

    @contextmanager
    def mark_contested(self, keys: Set[bytes]) -> Iterator[None]:
        """While an attempt needs precedence for them, another would lock them at once in vain."""
        self._contested.append(keys)
        try:
            yield
        finally:
            self._contested.remove(keys)
