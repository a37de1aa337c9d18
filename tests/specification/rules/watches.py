"""The rules for watches, which stay open or wait to be resumed while the other rules run."""

from dataclasses import dataclass
from typing import Any

from tests.specification.comparison import require
from tests.specification.machine import Caller, step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.model.watches import Subscription
from tests.specification.rules.writes import WriteRules
from tests.specification.stores import sizes
from tests.specification.world import KEYS

EVENT_TIMEOUT_S = 10.0
QUIET_S = 0.06
"""A watch that has delivered nothing for this long has no further event."""
RESUMABLE_S = 100.0
"""A store keeps the changes since an event for at least this long."""
TTL_S = 2.0
WATCHES_MAX = 2


@dataclass(eq=False)
class Watcher:
    caller: Caller
    options: dict[str, Any]
    subscription: Subscription
    watch: Any
    """The client's watch, or None while it waits to be resumed."""
    last_id: str = ""
    last_id_at: float = 0.0
    may_reset: bool = False
    is_resumed: bool = False
    opened_at: int = 0
    """The index of the model's state when the watch started."""


def open_watchers(machine: WatchRules) -> list[Watcher]:
    return [each for each in machine.watchers if each.watch]


class WatchRules(WriteRules):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.watchers: list[Watcher] = []
        self._resets_readily = False

    def begin(self) -> None:
        super().begin()
        if self.store.is_cluster and self.dice.chance(0.25):
            self._resets_readily = True
            sizes.set_constant(self.environment.replace, "cluster.watching.catch_up", "KEYS_MAX", 1)

    def end(self) -> None:
        for watcher in open_watchers(self):
            self._catch_up(watcher)
        super().end()

    def disconnect(self) -> None:
        for watcher in open_watchers(self):
            self._catch_up(watcher)
            self.succeed(watcher.watch.close)
        self.watchers.clear()
        super().disconnect()

    def note_outage(self) -> None:
        super().note_outage()
        for watcher in self.watchers:
            watcher.subscription.has_reconnected = watcher.may_reset = True

    @step("Client.watch", "Watch.initial_events", when=lambda self: len(self.watchers) < WATCHES_MAX, weight=3)
    def open_watch(self) -> None:
        is_exact, has_values, is_initial = self.dice.chance(0.2), self.dice.chance(0.6), self.dice.chance(0.5)
        name = self.key() if is_exact else self.dice.prefix()
        options = {"key" if is_exact else "prefix": name, "values": has_values}
        subscription = self.predict(
            lambda: Subscription(self.model, name, is_exact=is_exact, has_values=has_values, is_initial=is_initial)
        )
        is_snapshot = is_initial and self.dice.chance(0.4)
        watch = self._start(**options, initial=is_initial, snapshot=is_snapshot)
        if isinstance(subscription, Refused) or isinstance(watch, Exception):
            self.compare("watch", subscription, watch)
            return
        subscription.takes_snapshots = is_snapshot
        self.watchers.append(
            watcher := Watcher(self.caller, options, subscription, watch, opened_at=len(self.model.states) - 1)
        )
        # On a cluster, the client resumes the watch from its position before the snapshot.
        watcher.may_reset = subscription.has_reconnected = is_snapshot and self._resets_readily
        if is_initial:
            for event in self.succeed(watch.initial_events):
                self._deliver(watcher, event)
            require(not subscription.owed(), "the initial events lack a key", subscription.owed())
            watcher.last_id = ""

    @step("Watch.initial_events", weight=1.5)
    def read_initial_events(self) -> None:
        for key in self.dice.sample(KEYS[:2] + KEYS, 3):
            is_exact, is_snapshot = self.dice.chance(0.6), self.dice.chance(0.3)
            name = key if is_exact else self.dice.prefix()
            if self.model.may("read", name):
                watch = self._start(**{"key" if is_exact else "prefix": name}, initial=True, snapshot=is_snapshot)
                keys = [each for each in self.model.readable(name) if each == name or not is_exact]
                expected = [{"key": each, "kind": "put", "version": self.model.current(each).version} for each in keys]
                events = sorted(self.succeed(watch.initial_events), key=lambda event: event.key)
                self.compare("the initial events", expected, events)
                self.succeed(watch.close)
                self.settle()

    def _start(self, **options: Any) -> Any:
        watch = self.call(self.client.watch, **options)
        if self.caller.is_sync or isinstance(watch, Exception):
            return watch
        return failure if isinstance(failure := self.call(watch.begin), Exception) else watch

    @step("Watch.next", when=open_watchers, weight=3, has_caller=False)
    def read_watch(self) -> None:
        self._catch_up(self.dice.choice(open_watchers(self)))

    @step("Client.put", when=lambda self: open_watchers(self) and self.dice.has_short_ttls)
    def watch_a_key_disappear(self) -> None:
        watcher = self.dice.choice(open_watchers(self))
        key = self.dice.choice([*filter(watcher.subscription.covers, KEYS)] or KEYS)
        self.run_alone(Operation("put", key, b"1", ttl=TTL_S))
        self.settle()
        self.audit()
        ending = self.dice.one_of(None, None, Operation("delete", key), Operation("touch", key, ttl=100.0))
        if ending:
            self.run_alone(ending)
        self.settle(TTL_S if ending is None or ending.kind == "touch" else 0)
        self.audit()
        self._catch_up(watcher)

    @step("Watch.close", when=open_watchers, weight=2, has_caller=False)
    def close_watch(self) -> None:
        """A watch may be closed with unread events, and then gets them when it is resumed."""
        watcher = self.dice.choice(open_watchers(self))
        if not watcher.last_id or self.dice.chance(0.4):
            self._catch_up(watcher)
        elif watcher.subscription.owed():
            self._read_one(watcher, EVENT_TIMEOUT_S)
        self.succeed(watcher.watch.close)
        watcher.watch = None
        if not watcher.last_id or self.dice.chance(0.2):
            self.watchers.remove(watcher)

    @step("Client.watch", when=lambda self: len(open_watchers(self)) < len(self.watchers), weight=1.5)
    def resume_watch(self) -> None:
        watcher = next(each for each in self.watchers if not each.watch)
        for _ in range(self.dice.randint(0, 3)):
            self.run_within_step(self.dice.one_of("put", "put", "delete", "transaction"))
        self.become(self.caller._replace(token=watcher.caller.token))
        watcher.watch = self._start(**watcher.options, after=watcher.last_id)
        require(not isinstance(watcher.watch, Exception), "a watch could not be resumed", watcher.watch)
        watcher.may_reset |= self._resets_readily or self.model.now > watcher.last_id_at + RESUMABLE_S
        watcher.subscription.has_reconnected = watcher.is_resumed = True
        self.seen["change during a gap"] += len(watcher.subscription.owed())
        self._catch_up(watcher)

    @step("Client.watch", weight=0.5)
    def resume_watch_at_unknown_position(self) -> None:
        if self.model.may("read", ""):
            watch = self._start(after="unknown")
            require(not isinstance(watch, Exception), "a watch could not be resumed", watch)
            failure = self.call(watch.next, EVENT_TIMEOUT_S)
            require(getattr(failure, "code", None) == "position-lost", "a watch hid its lost position", failure)
            self.succeed(watch.close)
            self.settle()

    def _catch_up(self, watcher: Watcher) -> None:
        """Read until the watch has delivered what it owes, and then check that nothing else follows."""
        while True:
            if not self._read_one(watcher, QUIET_S):
                self._note_resets(watcher)
                if not (owed := watcher.subscription.owed()):
                    break
                has_event = self._read_one(watcher, EVENT_TIMEOUT_S)
                self._note_resets(watcher)
                require(has_event or not watcher.subscription.owed(), f"a watch missed a {owed[0].kind}", owed)

    def _note_resets(self, watcher: Watcher) -> None:
        if watcher.watch.resets:
            require(watcher.may_reset, "a watch was reset without a reason")
            self.seen["reset"] += 1

    def _read_one(self, watcher: Watcher, timeout_s: float) -> bool:
        erased = (key for key, history in self.model.histories.items() if history.erased_before > watcher.opened_at)
        if not self.store.is_cluster and watcher.options["values"] and any(erased):  # It may need an erased value.
            watcher.may_reset = watcher.subscription.has_reconnected = True
        event = self.call(watcher.watch.next, timeout_s)
        if watcher.is_resumed and getattr(event, "code", None) == "position-lost":
            require(watcher.may_reset, "a resumed watch lost its position without a reason")
            self._start_again(watcher)
            return True
        require(not isinstance(event, Exception), "a watch failed", event)
        if self.is_late() or (event is not None and event.kind == "expire"):
            self.settle()
        if event is not None:
            self._deliver(watcher, event)
        return event is not None

    def _start_again(self, watcher: Watcher) -> None:
        """Replace a watch that has lost its position with one that reports the initial state."""
        caller, options = self.caller, watcher.options
        self.become(caller._replace(token=watcher.caller.token))
        name = options.get("key", options.get("prefix"))
        watcher.subscription = Subscription(
            self.model, name, is_exact="key" in options, has_values=options["values"], is_initial=True
        )
        watcher.watch, watcher.is_resumed = self._start(**options, initial=True), False
        for event in self.succeed(watcher.watch.initial_events):
            self._deliver(watcher, event)
        watcher.last_id = ""
        self.seen["reset"] += 1
        self.become(caller)

    def _deliver(self, watcher: Watcher, event: Any) -> None:
        problem = watcher.subscription.deliver(event.key, event.kind, event.version, event.value)
        require(problem is None, f"a watch {problem}", (event, self.model.events.get(event.key, [])[-4:]))
        watcher.last_id, watcher.last_id_at = event.id, self.model.now
        self.seen[f"event {event.kind}"] += 1
