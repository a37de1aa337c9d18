"""The strategies by which a transaction locks keys under contention. They affect only speed and fairness.

Waiting for keys one by one takes one round for each key, so a transaction with a hundred keys would hold its first keys
for a hundred rounds. To avoid that, one attempt in the whole cluster at a time may wait for all its keys at once: the
attempt that holds the *priority lock*. Any other attempt that already holds keys gives up instead of waiting for it
(cluster/coordination/writing/intent_waiters.py), so there is no deadlock.
"""

from collections.abc import Iterator, Set
from contextlib import contextmanager
from enum import Enum, auto

from kvstore.cluster.model.keys import REGISTER_PREFIX

PRIORITY_LOCK_KEY = REGISTER_PREFIX + b"precedence"
"""The internal key of the cluster-wide priority lock, whose holder wins conflicts with other transactions.

All releases must use this same key.
"""
IN_ORDER_KEYS_MAX = 12
"""The most keys that a transaction locks one by one after a conflict.

A larger transaction takes the cluster-wide priority lock instead, whose holder may wait for all its keys at once. That
is faster, even though unrelated transactions share that lock.
"""
BATCH_IN_ORDER_KEYS_MAX = 3
"""The most keys that a batch locks one by one. The limit is low, because each round delays all its transactions."""
IN_ORDER_TRIES = 3
"""How often a multi-key transaction tries to lock its keys one by one before it takes the priority lock.

The holder of that cluster-wide lock wins conflicts with other transactions.
"""


class LockStrategy(Enum):
    """The way in which a transaction attempt locks its keys."""

    AT_ONCE = auto()
    """Lock all of a transaction's keys in parallel.

    With several keys, fail instead of waiting for a key that is locked.
    """
    IN_ORDER = auto()
    """Lock the keys one by one in byte order, and wait for each key that is locked."""
    WITH_PRIORITY = auto()
    """Take the cluster-wide lock that gives one transaction priority, then wait for all its keys in parallel."""


class LockStrategyChooser:
    """Chooses the lock strategy for each transaction attempt that this node coordinates."""

    def __init__(self) -> None:
        self._contested: list[Set[bytes]] = []

    def choose(self, keys: Set[bytes], conflicts: int, *, is_batch: bool = False) -> LockStrategy:
        """Return the strategy for the next attempt to lock `keys`, after `conflicts` attempts have failed."""
        if len(keys) > (BATCH_IN_ORDER_KEYS_MAX if is_batch else IN_ORDER_KEYS_MAX):
            is_uncontended = not conflicts and all(keys.isdisjoint(others) for others in self._contested)
            return LockStrategy.AT_ONCE if is_uncontended else LockStrategy.WITH_PRIORITY
        if not conflicts:
            return LockStrategy.AT_ONCE
        return LockStrategy.WITH_PRIORITY if conflicts > IN_ORDER_TRIES and len(keys) > 1 else LockStrategy.IN_ORDER

    @contextmanager
    def mark_contested(self, keys: Set[bytes]) -> Iterator[None]:
        """Mark `keys` as contested while a transaction waits for or holds the cluster-wide priority lock to get them.

        Other large transactions on these keys then skip their optimistic first attempt (AT_ONCE), which would fail.
        """
        self._contested.append(keys)
        try:
            yield
        finally:
            self._contested.remove(keys)
