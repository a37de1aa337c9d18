"""The rules for mirrors, which stay open while the other rules run."""

import asyncio
import json
import sqlite3
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any

import kvstore
from kvstore.backends.file import transaction_runner
from kvstore.client.mirrors import callbacks
from kvstore.client.mirrors.saved import cache_writer
from kvstore.scheduling import waits
from kvstore.storage.shared_file import schema
from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.mirrors import MirrorView, integer_setting
from tests.specification.model.state import Refused
from tests.specification.model.watches import EXPIRY_S
from tests.specification.rules.writes import WriteRules
from tests.specification.stores.targets import Cluster, Etcd, File
from tests.specification.world import KEYS, SHARED_PREFIXES

MIRRORS_MAX = 2
BOUND_S = 1.0
HEALTHY_AGE_S = 1.1
"""The highest age of a mirror without a bound while its store is well."""
TIMEOUT_S = 30.0
TTL_S = 2.0
EVENT_S = 0.15
"""A mirror usually has a change within this time."""
BUSY_S = 0.05
"""The virtual time that an attempt to read a locked file takes."""
WAIT_S_MAX = 2.0
"""A mirror of a file polls it, so longer waits are costly even in virtual time."""


@dataclass(eq=False)
class Mirrored:
    mirror: Any
    bound_s: float
    view: MirrorView
    callback_view: MirrorView
    calls: deque[tuple]
    """The calls of `on_change` that have not been checked."""
    reported: dict[str, Any]
    """The first state, with the checked calls applied to it."""
    seen_by_callback: list[Any]
    """The snapshots that `on_change` has taken."""


def has_mirrors(machine: MirrorRules) -> bool:
    return bool(machine.mirrors)


class MirrorRules(WriteRules):
    policies_at_start = (0, 0, 1)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.mirrors: list[Mirrored] = []

    def begin(self) -> None:
        if self.environment.is_virtual:  # Threads and SQLite's wait for a locked file would use real time.
            settings = [each for each in schema.SETTINGS if each.name != "busy_timeout"]
            self.environment.replace(schema, "SETTINGS", settings)
            slower = SimpleNamespace(**vars(waits) | {"sleep": lambda seconds: waits.sleep(seconds + BUSY_S)})
            self.environment.replace(transaction_runner, "waits", slower)
            inline = SimpleNamespace(submit=partial(self.environment.loop.run_in_executor, None))
            self.environment.replace(callbacks, "WorkerThread", lambda _: inline)
            self.environment.replace(cache_writer, "WorkerThread", lambda _: inline)
        super().begin()
        self.store.wait_s_max = min(self.store.wait_s_max, WAIT_S_MAX)

    def end(self) -> None:
        for each in self.mirrors:
            self._sync(each)
        super().end()

    def disconnect(self) -> None:
        super().disconnect()
        while self.mirrors:
            self._require_closed(self.mirrors.pop().mirror)

    @step("Client.mirror", when=lambda self: len(self.mirrors) < MIRRORS_MAX, weight=5)
    def open_mirror(self) -> None:
        if opened := self._open(
            self.client, self.dice.prefix(), self.dice.one_of(BOUND_S, None), atomic=self.dice.chance(0.3)
        ):
            self.mirrors.append(opened)

    @step("Mirror.close", when=has_mirrors, has_caller=False)
    def close_mirror(self) -> None:
        self._close(self.mirrors.pop(self.dice.randrange(len(self.mirrors))))

    @step("Mirror.copy", when=has_mirrors, weight=3, has_caller=False)
    def read_mirror(self) -> None:
        self._read(self.dice.choice(self.mirrors))

    @step("Mirror.sync", "Mirror.get", "Mirror.keys", "Mirror.items", "Mirror.values", when=has_mirrors, weight=3)
    def wait_for_own_write(self) -> None:
        each = self.dice.choice(self.mirrors)
        key, mirror = self._key_of(each), each.mirror
        written = self.run_alone(self.plain_operation("put", "put", "delete", key=key), level=self.dice.level())
        is_awaitable = each.view.covers(key) and not isinstance(written, Exception)
        self.seen["mirror awaits a weak write"] += is_awaitable and written.level != "strong"
        state = self._sync(each, written if is_awaitable else None)
        if self.environment.is_virtual:  # The mirror cannot change between these reads.
            views = [list(self.succeed(read)) for read in (mirror.keys, mirror.items, mirror.values)]
            found = (*views, self.succeed(mirror.get, key, 7), key in mirror, len(mirror), dict(mirror))
            expected = [*state], [*state.items()], [*state.values()], state.get(key, 7), key in state, len(state), state
            self.compare("the reads of a mirror", expected, found)

    @step("Mirror.snapshot", weight=2)
    def mirror_transaction(self) -> None:
        """A snapshot keeps its state, and an atomic mirror goes from that state to the next in one step."""
        is_atomic = self.dice.chance(0.6)
        if not (each := self._open(self.client, "", None, **({} if is_atomic else {"atomic": False}))):
            return
        self.settle(quiet_s=1)
        before = self.succeed(each.mirror.snapshot)
        expected = dict(before)
        keys = self.dice.some(KEYS, 2, 4)
        self.run_transaction([self.plain_operation("put", "put", "delete", key=key) for key in keys])
        state = self._sync(each)
        self.compare("an earlier snapshot", expected, dict(before))
        if self.environment.is_virtual:
            after = self.succeed(each.mirror.snapshot)
            self.compare("a snapshot", state, dict(after))
            require(after is each.mirror.snapshot(), "snapshot() copied a mirror that had not changed")
        written = {key: found for key, found in state.items() if expected.get(key) != found}
        for seen in each.seen_by_callback if is_atomic else ():
            has_writes = {seen.get(key) == found for key, found in written.items()}
            require(len(has_writes) < 2, "an atomic mirror showed a part of a transaction", (seen, written))
        self._close(each)

    @step("Mirror.get_json", weight=1.5)
    def decode_mirrored_json(self) -> None:
        key = self.key()
        if self.model.may("read", key) and (each := self._open(self.client, key, None)):
            for data in ([self.dice.randrange(5)], [self.dice.randrange(5, 10)]):
                self.settle()
                if isinstance(self.run_alone(Operation("put", key, json.dumps(data).encode())), Exception):
                    break
                self._sync(each)
                for kind, expected in ((Any, data), (set[int], set(data))):
                    first, second = (self.succeed(each.mirror.get_json, key, kind) for _ in range(2))
                    require(first == expected, "a mirror decoded wrong data", (expected, first))
                    require(first is second, "a mirror decoded a value twice")
            self.check(lambda: 7, each.mirror.get_json, f"{key}?", default=7)
            self._close(each)

    @step("Mirror.setting", weight=1.5)
    def read_setting(self) -> None:
        key = self.key()
        if self.model.may("read", key) and (each := self._open(self.client, key, None)):
            seen: list[bytes | None] = []
            for value in (b"1", self.dice.one_of(b"2", b"true", None), b"two", b"2.5"):
                self.settle()
                operation = Operation("delete", key) if value is None else Operation("put", key, value)
                if isinstance(self.run_alone(operation), Exception):
                    break
                self._sync(each)
                seen.append(value)
                if self.dice.chance(0.6):
                    self.compare("a setting", integer_setting(seen, 7), self.call(each.mirror.setting, key, 7))
            self._close(each)

    @step(when=lambda self: self.mirrors and self.dice.has_short_ttls, has_caller=False)
    def expire_mirrored_key(self) -> None:
        each = self.dice.choice(self.mirrors)
        self.run_alone(Operation("put", self._key_of(each), b"1", ttl=TTL_S))
        self._sync(each)
        self.settle(TTL_S + self._expiry_s)
        self._sync(each)

    @step("Client.mirror", weight=1.5)
    def outgrow_mirror(self) -> None:
        prefix = self.dice.prefix()
        self.settle(quiet_s=1)
        view = self.predict(lambda: MirrorView(self.model, prefix))
        if isinstance(view, Refused) or not (size := view.size()):
            return
        refusal = Refused("TooLarge", limit=size - 1)
        self.compare("a mirror above its limit", refusal, self._load(self.client, prefix, max_bytes=size - 1))
        each = self._open(self.client, prefix, None, max_bytes=size, atomic=self.dice.chance(0.3))
        key = self._key_of(each)
        for operation in (Operation("append", key, b"1"), Operation("delete", key)):
            self.settle(quiet_s=1)
            with self.as_root():
                self.run_alone(operation)
            if view.size() > size:
                self.compare("sync above the limit", Refused("TooLarge"), self.call(each.mirror.sync))
                self.compare("a read above the limit", Refused("TooLarge"), self.call(each.mirror.copy))
                self.seen["mirror that outgrows its limit"] += 1
            else:
                self._sync(each)
        self._close(each)

    @step(has_caller=False)
    def overwrite_in_full_mirror(self) -> None:
        """Values keep their size, shrink and grow in a mirror that has no room to spare, until one byte is too many."""
        prefix, is_atomic = self.dice.choice(SHARED_PREFIXES), self.dice.chance(0.5)
        first, second, *_ = keys = self.fill_keys(prefix)
        for key in self.model.live_keys(prefix):  # An expiry would make room.
            if self.model.current(key).expires_at:
                self.run_alone(Operation("delete", key))
        if any(self.model.state.size_limit(key) < inf for key in keys):
            return
        limit = MirrorView(self.model, prefix).size()
        each = self._open(self.client, prefix, None, max_bytes=limit, atomic=is_atomic)
        rounds = [{first: 2, second: -2}, {first: -2, second: 2}, dict.fromkeys(keys, 0), {first: -3}, {second: 3}]
        for changes in rounds:
            self.settle()
            self.run_transaction([self.resizing(key, self.model.value_size(key) + by) for key, by in changes.items()])
            self.settle(EVENT_S)
            self.succeed(each.mirror.copy)  # After a sync(), a mirror that is too large would load again at once.
        self._sync(each)
        self.settle()
        self.run_alone(self.resizing(first, self.model.value_size(first) + 1))
        self.compare("sync above the limit", Refused("TooLarge", limit=limit), self.call(each.mirror.sync))
        self._close(each)

    @step("Client.mirror", when=lambda self: isinstance(self.store, File | Cluster | Etcd), weight=0.4)
    def read_mirrors_in_outage(self) -> None:
        """Only a mirror without a bound keeps serving. If just its node is cut off, it misses writes meanwhile."""
        prefix = self.dice.prefix()
        if not self.model.may_any("read", prefix):
            return
        at_site = {"endpoints": self.store.site_endpoint, "routing": False} if self.store.can_cut_off else {}
        client = self.new_client(**at_site)
        bounded, unbounded = (self._open(client, prefix, bound_s) for bound_s in (BOUND_S, None))
        with self._outage():
            for _ in range(3):
                if self.store.can_cut_off:
                    self.run_within_step(self.dice.one_of("put", "delete", "transaction"))
                self.settle(BOUND_S * 0.4)
                self._read(bounded, is_healthy=False)
                self._read(unbounded, is_healthy=False)
            self.compare("a stale read", Refused("Unavailable"), self.call(bounded.mirror.get, "a"))
            self.compare("a stale read", Refused("Unavailable"), self.call(bounded.mirror.get_json, "absent"))
            self.compare("a stale snapshot", Refused("Unavailable"), self.call(bounded.mirror.snapshot))
            self.compare("sync in an outage", Refused("Unavailable"), self.call(unbounded.mirror.sync, timeout=0.1))
            require(min(bounded.mirror.age, unbounded.mirror.age) > BOUND_S, "a mirror did not age in an outage")
        for each in (bounded, unbounded, *self.mirrors):
            self._sync(each)
        self.succeed(client.close)
        self._require_closed(bounded.mirror)

    @step("Client.mirror", when=lambda self: isinstance(self.store, File | Cluster | Etcd), weight=0.4)
    def start_mirrors_in_outage(self) -> None:
        """A mirror starts with the state that the last one saved, which satisfies no bound."""
        prefix, path = self.dice.prefix(), self.environment.new_path()
        if not self.model.may_any("read", prefix):
            return
        at_site = {"endpoints": self.store.site_endpoint, "routing": False} if self.store.can_cut_off else {}
        client = self.new_client(**at_site)
        each = self._open(client, prefix, None, cache_file=path, initial=True)
        self.run_alone(self.plain_operation("put", "put", "delete", key=self._key_of(each)))
        self._sync(each)
        self._close(each)
        self.run_alone(self.plain_operation("put", "delete", key=self._key_of(each)))
        each.calls, each.reported = deque(), {}
        options = {"cache_file": path, "initial": True, "on_change": lambda *change: each.calls.append(change)}
        with self._outage():
            each.mirror = self._load(client, prefix, **options)
            bounded = self._load(client, prefix, cache_file=path, max_staleness="1h")
            for mirror in (each.mirror, bounded):
                require(not isinstance(mirror, Exception), "a mirror did not start from its cache file", mirror)
            self._read(each, is_healthy=False)
            self.compare("a bounded read of a saved state", Refused("Unavailable"), self.call(bounded.get, "a"))
        for opened in (each, *self.mirrors):
            self._sync(opened)
        self.succeed(client.close)

    @contextmanager
    def _outage(self) -> Iterator[None]:
        store = self.store
        if store.can_cut_off:
            clients, self.subject.clients = self.subject.clients, {}
            store.cut_off_site()
            self.settle(3)
            yield
            store.reconnect_site()
            store.wait_for_deliveries()
            self.subject.clients = clients
        elif isinstance(store, Cluster):
            self.environment.run(store._stop())
            yield
            self.environment.run(store._start())
        elif isinstance(store, Etcd):
            store._etcd.pause(0)
            yield
            store._etcd.resume(0)
        else:
            with closing(sqlite3.connect(store.path)) as database:
                database.execute("BEGIN EXCLUSIVE")
                yield
        self.settle()

    @property
    def _expiry_s(self) -> float:
        return EXPIRY_S + 2 * self.store.tolerance_s

    def _key_of(self, each: Mirrored) -> str:
        return self.dice.choice([*filter(each.view.covers, KEYS)] or KEYS)

    def _load(self, client: Any, prefix: str, **options: Any) -> Any:
        mirror = self.call(client.mirror, prefix, **options)
        return self.call(mirror.begin) if isinstance(mirror, kvstore.AsyncMirror) else mirror

    def _open(self, client: Any, prefix: str, bound_s: float | None, **options: Any) -> Mirrored | None:
        async def record_later(*change: Any) -> None:
            await asyncio.sleep(0)
            record(*change)

        def record(*change: Any) -> None:
            with suppress(kvstore.KvstoreError, RuntimeError):  # The mirror may be stale, too large or closed by now.
                seen.extend(each.snapshot() for each in loaded)
            calls.append(change)

        seen: list[Any] = []
        loaded: list[Any] = []
        calls: deque[tuple] = deque()
        is_plain = self.caller.is_sync or self.dice.chance(0.5)
        on_change = record if is_plain else record_later
        self.settle()
        view = self.predict(lambda: MirrorView(self.model, prefix))
        mirror = self._load(client, prefix, max_staleness=bound_s, on_change=on_change, **options)
        if isinstance(view, Refused) or isinstance(mirror, Exception):
            self.compare("mirror", view, mirror)
            return None
        opened = Mirrored(mirror, bound_s or inf, view, MirrorView(self.model, prefix), calls, {}, seen)
        loaded.append(mirror)
        state = self._fresh_state(opened, self.model.now)
        opened.reported = {} if options.get("initial") else state
        return opened

    def _close(self, each: Mirrored) -> None:
        self.succeed(each.mirror.close)
        self._require_closed(each.mirror)

    def _require_closed(self, mirror: Any) -> None:
        try:
            mirror.get("a")
        except RuntimeError:
            return
        require(False, "a closed mirror can be read")

    def _read(self, each: Mirrored, *, is_healthy: bool = True, current_at: float = -inf) -> dict[str, Any] | None:
        """Check the contents against the bound and the age. Return None if the mirror was right to refuse the read."""
        now, age_s = self.environment.now(), each.mirror.age
        state = self.call(each.mirror.copy)
        if is_healthy and self.environment.is_virtual:
            require(0 <= age_s <= min(each.bound_s, HEALTHY_AGE_S), "a healthy mirror is too old", age_s)
        if isinstance(state, Exception):
            self.compare("a read of a mirror", Refused("Unavailable"), state)
            may_be_stale = age_s + self.environment.now() - now > each.bound_s
            require(may_be_stale, "a mirror refused a read within its bound", age_s)
            return None
        if self.is_late():
            self.settle()
        current_at = max(current_at, now - min(age_s, each.bound_s) - self.store.tolerance_s)
        for key in sorted({*KEYS, *state}):
            problem = each.view.show(key, state.get(key), current_at, self._expiry_s)
            require(problem is None, f"a mirror {problem}", (key, state.get(key), self.model.events.get(key, [])[-3:]))
        return state

    def _fresh_state(self, each: Mirrored, current_at: float) -> dict[str, Any]:
        while (state := self._read(each, current_at=current_at)) is None:  # In real time, the machine can be slow.
            self.succeed(each.mirror.sync, timeout=TIMEOUT_S)
        return state

    def _sync(self, each: Mirrored, written: Any = None) -> dict[str, Any]:
        """Check that the mirror has all writes, and that the calls of `on_change` add up to its state."""
        began = self.model.now
        self.succeed(each.mirror.sync, written, timeout=TIMEOUT_S)
        while (state := self._fresh_state(each, began)) != each.reported or each.calls:
            require(self.model.now < began + TIMEOUT_S, "on_change missed a change", (state, each.reported))
            self.settle(0.01)
            while each.calls:
                self._check_call(each, *each.calls.popleft())
        return state

    def _check_call(self, each: Mirrored, key: str, old: Any, new: Any) -> None:
        require(old == each.reported.pop(key, None), "on_change got a wrong old value", (key, old, new))
        require(old != new, "on_change was called without a change", key)
        problem = each.callback_view.show(key, new, -inf)
        require(problem is None, f"on_change {problem}", (key, old, new))
        if new is not None:
            each.reported[key] = new
        self.seen[f"on_change for a {'new' if old is None else 'removed' if new is None else 'changed'} key"] += 1
