"""The rules for the storage of the `limits` library."""

from types import SimpleNamespace
from typing import Any, NamedTuple

from limits import RateLimitItemPerSecond, strategies
from limits.aio import strategies as async_strategies
from limits.storage import storage_from_string

from kvstore.integrations import limits as adapter
from tests.specification.comparison import require
from tests.specification.model.rate_limits import STRATEGIES, FixedWindow, SlidingWindow
from tests.specification.rules.applications import ApplicationRules, application_step, run_inline
from tests.specification.rules.writes import DELIVERY_S

PREFIXES = ("limits/", "limits/other/")
"""The default, and a prefix whose keys a careless `reset()` of the default would delete."""
CLIENTS = ("a", "a", "a/b", "\0", "é" * 600 + "1", "é" * 600 + "2")
ROUNDING_S = 0.1
"""The reset time of a fixed window can be this much too late."""


class Limit(NamedTuple):
    prefix: str
    strategy: str
    amount: int
    length_s: int
    client: str

    @property
    def item(self) -> RateLimitItemPerSecond:
        return RateLimitItemPerSecond(self.amount, self.length_s)


class RateLimitRules(ApplicationRules):
    def begin(self) -> None:
        super().begin()
        self._windows: dict[Limit, Any] = {}
        self._storages: dict[tuple, Any] = {}
        self._limits_token = self.token_for("limits/")
        self._clock = self.model.now
        """The application's clock. It stands still during a call, so that a hit can be exactly at a window's edge."""
        self.environment.replace(adapter, "time", SimpleNamespace(time=lambda: self._clock))
        self.environment.replace(adapter, "asyncio", SimpleNamespace(to_thread=run_inline))
        first = Limit(PREFIXES[0], "", self.dice.one_of(1, 3, 5), self.dice.one_of(1, 2, 4), self.dice.choice(CLIENTS))
        others = (first._replace(prefix=PREFIXES[1]), first._replace(client=self.dice.choice(CLIENTS), amount=5))
        self._limits = [each._replace(strategy=name) for each in (first, first, first, *others) for name in STRATEGIES]

    def deadlines(self) -> set[float]:
        """Only the end of a fixed window depends on the store's clock."""
        return super().deadlines() | {each.end for each in self._windows.values() if isinstance(each, FixedWindow)}

    def check_everything(self) -> None:
        super().check_everything()
        for limit in list(self._windows):
            self.settle()
            self._compare_statistics(limit, self.model.now)
        self.settle(2 * max(limit.length_s for limit in self._limits) + 2)
        self.compare("the keys of expired rate limits", [], self.stored_keys("limits/"))

    def _storage(self, prefix: str, *, is_weak: bool = False) -> Any:
        """Return a synchronous or an asynchronous storage. All storages with one prefix share their limits."""
        is_async = self.dice.chance(0.5)
        if (identity := (prefix, is_weak, is_async)) not in self._storages:
            address = ",".join(each.removeprefix("http://") for each in self.store.endpoints)
            uri = "async+" * is_async + ("kvstore://" if self.store.is_cluster else "kvstore+") + address
            options = {"token": self._limits_token} | ({} if prefix == PREFIXES[0] else {"key_prefix": prefix})
            if is_weak:
                uri, options = self.dice.one_of(
                    (f"{uri}?counters=weak", options), (uri, options | {"counters": "weak"})
                )
            storage = self._storages[identity] = storage_from_string(uri, **options)
            self.environment.callback(self.invoke, storage, "close")
        return self._storages[identity]

    def _use_limit(self, limit: Limit, name: str, *, is_weak: bool = False, **options: Any) -> Any:
        storage = self._storage(limit.prefix, is_weak=is_weak)
        library = async_strategies if isinstance(storage, adapter.AsyncKvstoreStorage) else strategies
        return self.invoke(library.STRATEGIES[limit.strategy](storage), name, limit.item, limit.client, **options)

    def _window(self, limit: Limit) -> Any:
        return self._windows.setdefault(limit, STRATEGIES[limit.strategy](limit.amount, limit.length_s))

    def _hit(self, limit: Limit, now: float, *, is_weak: bool = False) -> None:
        """Most costs just fit into the limit or just exceed it."""
        window, self._clock = self._window(limit), now
        cost = self.dice.one_of(1, 1, 1, 2, 0, window.remaining(now), window.remaining(now) + 1)
        self.require_same("test", window.admits(now, cost), self._use_limit(limit, "test", is_weak=is_weak, cost=cost))
        is_admitted = window.hit(now, cost)
        self.require_same("hit", is_admitted, self._use_limit(limit, "hit", is_weak=is_weak, cost=cost))

    def _compare_statistics(self, limit: Limit, now: float, *, is_weak: bool = False) -> None:
        window, self._clock = self._window(limit), now
        if isinstance(window, SlidingWindow):  # The library derives the statistics from these counts and its own clock.
            name = limit.item.key_for(limit.client)
            counts = self.invoke(self._storage(limit.prefix), "get_sliding_window", name, limit.length_s)
            self.require_same("get_sliding_window", tuple(window.counts(now)), counts)
            return
        found = self._use_limit(limit, "get_window_stats", is_weak=is_weak)
        self.compare("get_window_stats", {"remaining": window.remaining(now)}, found)
        early_s = late_s = 0.0
        if isinstance(window, FixedWindow) and now < window.end:
            early_s, late_s = self.environment.now() - now + 0.002, ROUNDING_S + self.store.tolerance_s
        error_s = found.reset_time - window.reset_time(now)
        require(-early_s <= error_s <= late_s, f"the reset time of a {limit.strategy} differs", error_s)

    @application_step(weight=5)
    def hit_rate_limit(self) -> None:
        limit = self.dice.choice(self._limits)
        for _ in range(self.dice.randint(1, 3)):
            self._hit(limit, self.model.now)
            self.settle(self.dice.one_of(0, 0, 0.3))
        self._compare_statistics(limit, self.model.now)

    def _next_edges(self) -> list[tuple[Limit, float]]:
        edges = ((limit, edge) for limit, window in self._windows.items() for edge in window.edges())
        return [(limit, edge) for limit, edge in edges if edge > self.model.now + 0.1]

    @application_step(when=_next_edges, weight=3)
    def hit_at_edge_of_window(self) -> None:
        if not (edges := self._next_edges()):  # The last edge can pass while the step begins.
            return
        limit, edge = self.dice.choice(edges)
        if limit.strategy == "fixed-window":
            self.settle(max(edge - self.model.now - self.dice.one_of(0, 0.08), 0))
            now = self.model.now
        else:
            now = edge - self.dice.one_of(0, 0, 0.001)
            self.environment.sleep(now - self.environment.now())
        self._compare_statistics(limit, now)
        self._hit(limit, now)

    @application_step()
    def hit_weak_counter(self) -> None:
        """A node counts its own weak hits at once, and all nodes have them after the delivery."""
        limit = self.dice.choice(self._limits)._replace(strategy="fixed-window")
        self.settle(quiet_s=DELIVERY_S + 0.1)
        for _ in range(self.dice.randint(1, 2)):
            self._hit(limit, self.model.now, is_weak=True)
        self.settle(DELIVERY_S)
        self._compare_statistics(limit, self.model.now, is_weak=self.dice.chance(0.5))

    @application_step(when=lambda self: self._windows)
    def clear_rate_limit(self) -> None:
        """The library clears a sliding window alone, and any other window through a call that names no strategy."""
        limit = self.dice.recent(self._windows)
        self.require_same("clear", None, self._use_limit(limit, "clear"))
        for strategy in STRATEGIES:
            if limit.strategy in (strategy, "fixed-window", "moving-window"):
                self._windows.pop(limit._replace(strategy=strategy), None)
            self._compare_statistics(limit._replace(strategy=strategy), self.model.now)

    @application_step(weight=0.7)
    def reset_rate_limits(self) -> None:
        """The result counts keys, and a key can outlive its hits."""
        prefix, now = self.dice.choice(PREFIXES), self.model.now
        windows = [self._windows.pop(limit) for limit in list(self._windows) if limit.prefix == prefix]
        least = sum(each.used(now) > 0 for each in windows)
        most = sum(now < each.written_at + 2 * each.length_s + 2 for each in windows)
        count = self.invoke(self._storage(prefix), "reset")
        require(count in range(least, most + 1), "reset returned a wrong count", (least, most, count))
        self.require_same("check", True, self.invoke(self._storage(prefix), "check"))
        self.settle()
        self._compare_statistics(self.dice.choice(self._limits), self.model.now)
