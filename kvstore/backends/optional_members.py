"""Declares and reads the members that only some stores have."""

from collections.abc import Callable
from typing import Protocol, cast

from kvstore.backends.history import HistoryStore
from kvstore.backends.store import BlockingStore, DirectReads, PrefetchingStore, Store
from kvstore.errors import Unsupported
from kvstore.scheduling.cleanups import Cleanups


class KeepsHistory(Protocol):
    """A backend that offers history and policies."""

    def history_store(self, timeout_s: float) -> HistoryStore: ...


class HasCleanups(Protocol):
    """A backend that releases locks in the background."""

    cleanups: Cleanups
    """The releases that are still running, to which the client adds its own."""


class FullStore(Store, BlockingStore, DirectReads, PrefetchingStore, KeepsHistory, HasCleanups, Protocol):
    """A store that has every optional member."""


def optional_member[T](store: Store, select: Callable[[FullStore], T]) -> T | None:
    """Return the member that `select` reads from the store, or None if the store lacks it. mypy checks `select`."""
    try:
        return select(cast("FullStore", store))
    except AttributeError:
        return None


def history_store_of(store: Store, timeout_s: float | None) -> HistoryStore:
    """Return a store's history interface, whose calls have this timeout. Raise Unsupported if the store has none."""
    if (history_store := optional_member(store, lambda full: full.history_store)) is None:
        raise no_history_error()
    return history_store(store.timeout_s if timeout_s is None else timeout_s)


def no_history_error() -> Unsupported:
    return Unsupported(
        "Unsupported feature: this store has no history, size limits or quotas. With an engine such as etcd, each "
        "client writes directly, so nothing could enforce them for all clients. Nothing was done. "
        "Use a kvstore cluster or a file.",
        feature="history",
    )
