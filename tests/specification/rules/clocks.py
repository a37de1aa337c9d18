"""The rules in which clocks jump, and are corrected."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from functools import partial
from itertools import cycle
from typing import Any

from kvstore import Incr, OutcomeUnknown, Put, QuotaExceeded
from kvstore.cluster.coordination.reading.listing import EXPIRED_READS_MAX
from kvstore.cluster.repair.tombstone_gc.collector import PASS_INTERVAL_S
from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.rules.forgetting import PAUSE_S
from tests.specification.rules.watches import EVENT_TIMEOUT_S, WatchRules, open_watchers
from tests.specification.world import KEYS

JUMPS_S = (150.0, 3_600.0)
SHORT_JUMP_S = 40.0
"""A history takes versions that are this far ahead for clock skew."""
TTL_S = 100.0
"""This is longer than the period for which a watch keeps expiry times in memory."""
BRIEF_TTL_S = 4.0
"""This is shorter than the allowed clock offset."""
CAUGHT_UP_S = 9.5
"""Clocks that both count as right can be this far apart."""
LONG_OUTAGE_S = 900.0
"""This is longer than the store keeps an idempotency record."""


def is_virtual(machine: ClockRules) -> bool:
    return machine.environment.is_virtual


class ClockRules(WatchRules):
    @step(when=lambda self: is_virtual(self) and open_watchers(self), weight=3, has_caller=False)
    def jump_over_an_expiry(self) -> None:
        watcher = self.dice.choice(open_watchers(self))
        key = self.dice.choice([*filter(watcher.subscription.covers, KEYS)] or KEYS)
        self.run_alone(Operation("put", key, b"1", ttl=TTL_S))
        self.settle()
        self._catch_up(watcher)
        self._jump(self.dice.choice(JUMPS_S))
        self.settle()
        self._catch_up(watcher)

    @step(when=is_virtual, has_caller=False)
    def roll_back_after_a_correction(self) -> None:
        with self._store_in_the_past() as (store, jump_s):
            client = store.connect()
            self.succeed(client.set_policy, "", keep_versions=self.dice.one_of(3, 20))
            self._write(client, "before", "both", "right")
            self._jump(jump_s)
            self._write(client, "ahead", "both", "ahead")
            self._jump(-jump_s)
            early = self._write(client, "good", "right")
            self._write(client, "good", "both", "partner")
            late = self._write(client, "good", "right")
            self._write(client, "bad", "both")
            self._write(client, "bad", "right")

            expected = {"ahead": "unknown", "both": "unknown", "partner": "unknown", "right": "put"}
            self._check_plan(client, late, expected)
            self._check_plan(client, early, expected | {"partner": "delete"})
            self._jump(jump_s)
            del expected["ahead"]  # Once its time has come, nothing shows that this entry is misdated.
            self._check_plan(client, late, expected)
            arguments = ("--prefix=", "--to", late.isoformat(), "--yes")
            self.command(
                "rollback", *arguments, code=1, KVSTORE_ENDPOINTS=store.address, KVSTORE_TOKEN=store.token or ""
            )
            require(self.succeed(client.get, "ahead") is not None, "a rollback trusts a wrong clock", late)
            self._jump(-jump_s)

    @step(when=is_virtual, has_caller=False)
    def roll_back_while_clocks_catch_up(self) -> None:
        """A key that is known to be dated ahead passes the doubt on, even when its lead could be mere clock skew."""
        keys = ("changed", "erased", "resumed")
        with self._store_in_the_past() as (store, jump_s):
            client = store.connect()
            for prefix in keys:
                self.succeed(client.set_policy, prefix, keep_versions=20)
            self.succeed(client.set_policy, "trimmed", keep_versions=2)
            self._write(client, "first", *keys)
            self.succeed(client.remove_policy, "resumed")
            self._jump(jump_s)
            ahead = self._write(client, "ahead", *keys, "changed/late")
            self._jump(-jump_s)
            self.succeed(client.set_policy, "resumed", keep_versions=20)
            existed = self._write(client, "corrected", "changed", "erased", "trimmed")
            self.succeed(client.erase_history, "erased")
            self._jump(rest_s := ahead.timestamp() - 1 - CAUGHT_UP_S - PAUSE_S - self.environment.now())
            moments = {"changed/late": self._write(client, "good", "changed", "changed/late")}
            moments |= {f"{key}/new": self._write(client, "good", key, f"{key}/new") for key in keys}
            for key, moment in moments.items():
                self._check_plan(client, moment, {key: "unknown"})
            self.environment.sleep(CAUGHT_UP_S)
            self._put_and_delete(client, "trimmed")
            self._check_plan(client, existed, {"trimmed": "unknown"})
            self._jump(-rest_s)

    @step(when=is_virtual, has_caller=False)
    def roll_back_after_clocks_were_behind(self) -> None:
        with self._store_in_the_past() as (store, jump_s):
            client = store.connect()
            self.succeed(client.set_policy, "", keep_versions=20)
            before = self._write(client, "before", "once", "twice", "right")
            self._jump(-jump_s)
            self._write(client, "behind", "once", "twice")
            self._jump(jump_s)
            self._write(client, "after", "twice", "right")
            self._check_plan(client, before, {"once": "unknown", "twice": "unknown", "right": "put"})

    @step(when=is_virtual, has_caller=False)
    def turn_history_on_while_clocks_are_behind(self) -> None:
        """The version of the older value shows that the clocks were set back, also to a node that starts later."""
        with closing(self._target(self.environment)) as store:
            before = self._write(store.connect(), "before", "key")
            self._jump(-(jump_s := self.dice.choice(JUMPS_S)))
            if store.can_cut_off:
                self.environment.run(store.stop_node(0))
                self.environment.run(store.start_node(0, loses_data=True))
            elif store.is_cluster:
                store.restart()
            client = store.connect(endpoints=store.endpoints[0], routing=False) if store.is_cluster else store.connect()
            self.succeed(client.set_policy, "", keep_versions=20)
            self._write(client, "behind", "key")
            self._jump(jump_s)
            self._write(client, "after", "key")
            self._check_plan(client, before, {"key": "unknown"})

    @step(when=lambda self: is_virtual(self) and self.store.can_cut_off, has_caller=False)
    def roll_back_after_a_short_jump(self) -> None:
        """The versions stay a little ahead of the clocks. Values without an entry must not pass that time on."""
        keys = ("older", "erased", "resumed", "new")
        with self._store_in_the_past() as (store, _):
            client = store.connect()
            self.succeed(client.set_policy, "resumed", keep_versions=20)
            self._write(client, "first", "resumed")
            self.succeed(client.remove_policy, "resumed")
            self._put_versions_ahead(client, SHORT_JUMP_S)
            self.succeed(client.put_many, dict.fromkeys(("older", "resumed"), "unrecorded"))
            self.succeed(client.set_policy, "", keep_versions=20)
            self.succeed(client.put, "erased", "first")
            self.succeed(client.erase_history, "erased")
            good = self._write(client, "good", *keys)
            self._write(client, "bad", *keys)
            self._check_plan(client, good, dict.fromkeys(keys, "put"))

    @step(when=lambda self: is_virtual(self) and self.store.can_cut_off, has_caller=False)
    def restore_after_a_recovery(self) -> None:
        """Recoveries and restores wait for the clock, so fencing tokens rise even if the restore follows at once."""
        backup = self.environment.new_path(".kvbackup")
        with closing(self._target(self.environment)) as spare:
            with closing(self._target(self.environment)) as store:
                if self.dice.chance(0.3):
                    self._put_versions_ahead(store.connect(), SHORT_JUMP_S / 2)
                self.command("backup", backup, "-o", "json", KVSTORE_ENDPOINTS=store.address)
                for index in self.dice.some((0, 1, 2), 1, 2):
                    self.environment.run(store.stop_node(index))
                    self.environment.run(store.start_node(index, loses_data=True))
                self.environment.run(store.stop_node(2))
                self.environment.sleep(PAUSE_S)
                client = store.connect(endpoints=store.endpoints[0], routing=False)
                self.succeed(client.get, "another key")
                for key in KEYS:  # A retry-safe put moves the ballots ahead by a moment if its first replica is down.
                    self.succeed(client.put, key, "1")
                old_fence = self._next_fence(client)
                self.command("restore", backup, "-o", "json", KVSTORE_ENDPOINTS=spare.address)
            new_fence = self._next_fence(spare.connect())
        require(new_fence > old_fence, "a fencing token fell in a restore", (old_fence, new_fence))
        require(new_fence / 1000 < self.environment.now() + 1, "a restore moved the fencing tokens ahead", new_fence)
        self.note_outage()

    @step(when=is_virtual, has_caller=False)
    def vote_after_a_correction(self) -> None:
        """A vote is dated by the clock at any node, although the versions are still ahead."""
        with self._store_in_the_past() as (store, jump_s):
            self._put_versions_ahead(store.connect(), jump_s)
            endpoints = store.endpoints if store.is_cluster else ()
            for client in [store.connect(endpoints=each, routing=False) for each in endpoints] or [store.connect()]:
                result = self.succeed(client.vote, "round", "a", ttl=BRIEF_TTL_S)
                error_s = datetime.fromisoformat(result.decided_at).timestamp() - self.environment.now()
                require(abs(error_s) < 1, "a vote was dated by a version", error_s)
                self.environment.sleep(BRIEF_TTL_S + 1)
                require(self.succeed(client.vote_result, "round") is None, "a vote outlived its TTL")

    @step(when=is_virtual, has_caller=False)
    def write_after_a_correction(self) -> None:
        """A key remembers the request ids that were made while the clocks were ahead."""
        with self._store_in_the_past() as (store, jump_s):
            client = store.connect()
            endpoints = store.endpoints if store.is_cluster else ()
            replicas = self.succeed(client.put, "key", "0", w="all").receipt.replicas
            # A node that is no replica of the key, and is down during the jump, sees none of its ballots.
            absent = [index for index in range(len(endpoints)) if f"n{index}" not in replicas]
            for index in absent:
                self.environment.run(store.stop_node(index))
            for seconds in (jump_s / 2, jump_s / 2, -jump_s):
                self._jump(seconds)
                for each in (client, store.connect()):  # A later write makes the key forget the other client's id.
                    self.succeed(each.get, "another key")  # The client learns the new time from a response.
                    self.succeed(each.put, "key", "0")
            for index in absent:
                self.environment.run(store.start_node(index))
                self.environment.sleep(PAUSE_S)
            for endpoint in endpoints:
                client = store.connect(endpoints=endpoint, routing=False)
                self.succeed(client.get, "another key")
                self.succeed(client.put, "key", "0")

    @step(when=is_virtual, has_caller=False)
    def resume_watch_after_a_correction(self) -> None:
        with self._store_in_the_past() as (store, jump_s):
            client = store.connect()
            self.succeed((watch := client.watch("")).begin)
            self.succeed(client.put, "key", "1", ttl=TTL_S)
            last_id = self.succeed(watch.next, EVENT_TIMEOUT_S).id
            self.succeed(watch.close)
            self._jump(jump_s)
            self.environment.sleep(2 * PASS_INTERVAL_S)
            overshoot_s = self.dice.one_of(0, 60)
            self._jump(-jump_s - overshoot_s)
            self._jump(overshoot_s)
            has_expired = self.succeed(client.get, "key") is None
            self.succeed((watch := client.watch("", after=last_id)).begin)
            event = self.call(watch.next, PAUSE_S)
            require(not isinstance(event, Exception) or event.code == "position-lost", "a watch failed", event)
            require(event or watch.resets or not has_expired, "a resumed watch missed an expiry")
            self.succeed(watch.close)

    @step(when=lambda self: is_virtual(self) and self.store.can_cut_off, has_caller=False)
    def start_ahead_while_a_member_is_down(self) -> None:
        """No majority agrees on the time, so the earlier clock decides which values have expired."""
        keys = [f"{number:02}" for number in range(EXPIRED_READS_MAX + 1)]
        with closing(self._target(self.environment)) as store:
            connect = partial(store.connect, endpoints=store.endpoints[0], routing=False)
            self.succeed(connect().set_policy, "0", keys_max=sum(key.startswith("0") for key in keys))
            self.succeed(connect().put_many, dict.fromkeys(keys, "1"), ttl=JUMPS_S[-1] / 2)
            self.succeed(connect().set_policy, "kept", keep_versions=20, keep_for=JUMPS_S[-1] / 2)
            self._put_and_delete(connect(), "kept")
            self.succeed(connect().set_policy, "recent", keep_versions=20, keep_for=BRIEF_TTL_S)
            for index in (1, 2):
                self.environment.run(store.stop_node(index))
            self.environment.sleep(PAUSE_S)
            self.succeed(connect().incr, "waiting", ttl=JUMPS_S[-1] / 2, consistency="weak")
            keys.append("waiting")
            with store.two_nodes_with_different_clocks(JUMPS_S[-1]):
                self.environment.sleep(PAUSE_S)
                client = connect()
                counts = [self.succeed(client.count, "", consistency=level) for level in ("strong", "weak")]
                counts.append(len(self.succeed(client.list, "", snapshot=True)))
                backup = ("backup", self.environment.new_path(), "-o", "json")
                counts.append(self.command(*backup, KVSTORE_ENDPOINTS=store.endpoints[0]).json["keys"])
                for level, expected in (("strong", 2), ("weak", 3)):
                    counts.append(sum(self.succeed(client.incr, key, consistency=level) == expected for key in keys))
                self.succeed(connect(endpoints=store.endpoints[1]).put, "brief", "1", ttl=BRIEF_TTL_S)
                require(self.succeed(client.incr, "brief") == 2, "a clock that is ahead shortened a TTL")
                self.succeed(client.delete, "brief")
                self._put_and_delete(client, "kept")
                self._check_recent_history(connect(endpoints=store.endpoints[1]), client)
            entries = self.succeed(store.connect().history, "kept")
            require(len(entries) == 4, "a clock that is ahead shortened a history", entries)
            counts.append(self.succeed(store.connect().count, ""))
            require(set(counts) == {len(keys)}, "a clock that is ahead expired live values", counts)
        self.note_outage()

    @step(when=lambda self: self.can_lose_responses, weight=0.5, has_caller=False)
    def retry_after_a_long_outage(self) -> None:
        """A write that is repeated with the key from its error is not applied again, however late that is."""
        writes = {
            "incr": ["incr/n"],
            "getset": ["getset/n", "too large for a request log " * 20],
            "txn": [[Incr("txn/n")]],
            "batch": [[Incr("batch/n")]],
        }
        loop, keys = self.environment.loop, {}
        self._jump(-LONG_OUTAGE_S)
        with closing(self._target(self.environment)) as store:
            client = store.connect()
            for name, arguments in writes.items():
                self.succeed(client.put, f"{name}/n", "0")
                loop.loses_next_response, loop.break_delay_s = True, 5.0
                error = self.call(getattr(client, name), *arguments, timeout=0.4)
                loop.loses_next_response, loop.break_delay_s = False, 0.0
                if isinstance(error, OutcomeUnknown):  # Otherwise a background request has lost its response.
                    keys[name] = error.idempotency_key
            self._jump(LONG_OUTAGE_S)
            for name, key in keys.items():
                written = self.succeed(client.put, f"{name}/n", "7")
                self.call(getattr(client, name), *writes[name], idempotency_key=key, timeout=0.4)
                found = self.succeed(client.get, f"{name}/n")
                require(found is not None and found.version == written.version, "a late retry was applied", name)

    @step(when=lambda self: is_virtual(self) and self.store.can_cut_off, has_caller=False)
    def retry_safely_at_a_clock_that_is_ahead(self) -> None:
        """Request ids have the cluster's time, so a primary whose own clock is ahead must not take them for old."""
        with closing(self._target(self.environment)) as store:
            plain, with_history, over_quota, replacing = clients = [
                store.connect(endpoints=store.endpoints[0], routing=False) for _ in range(4)
            ]
            self.succeed(plain.put, "large", large := "x" * 1000)  # It does not fit in a request log.
            self.succeed(plain.set_policy, "history", keep_versions=20)
            self.succeed(plain.set_policy, "quota/", keys_max=1)
            for client in clients:  # Each learns the time from a response.
                self.succeed(client.put, "quota/first", "1")
            with store.two_nodes_with_different_clocks(JUMPS_S[-1]):
                self.environment.sleep(PAUSE_S)
                counts = [self.succeed(plain.incr, "plain"), self.succeed(with_history.incr, "history")]
                require(counts == [1, 1], "a write was not applied once", counts)
                previous = self.succeed(replacing.getset, "large", "small")
                require(previous.text == large, "a getset did not return the previous value", previous)
                refusal = self.call(over_quota.put, "quota/second", "1")
                require(isinstance(refusal, QuotaExceeded), "a write beyond a quota was not refused", refusal)
        self.note_outage()

    @step(when=lambda self: is_virtual(self) and self.store.can_cut_off, has_caller=False)
    def start_behind_while_a_member_is_down(self) -> None:
        """The earlier clock does not decide if it is behind a time on which a majority has agreed."""
        keys = [f"{number:02}" for number in range(8)]
        with closing(self._target(self.environment)) as store:
            clients = [store.connect(endpoints=endpoint, routing=False) for endpoint in store.endpoints[:2]]
            self.succeed(clients[0].set_policy, "", keys_max=len(keys))
            self.succeed(clients[0].put_many, dict.fromkeys(keys, "5"), ttl=BRIEF_TTL_S)
            self.environment.sleep(BRIEF_TTL_S + 1)
            with store.two_nodes_with_different_clocks(-JUMPS_S[-1]):
                self.environment.sleep(PAUSE_S)
                counts = [self.succeed(client.count, "", consistency="weak") for client in clients]
                require(counts == [0, 0], "a clock that is behind brought expired values back", counts)
                for key, client in zip(keys, cycle(clients)):
                    self.succeed(client.incr, key, ttl=JUMPS_S[-1] / 2)
            found = [self.succeed(clients[1].get, key) for key in keys]
            values = [each and each.value for each in found]
            require(set(values) == {b"1"}, "a clock that is behind lost increments", values)
        self.note_outage()

    @contextmanager
    def _store_in_the_past(self) -> Iterator[tuple[Any, float]]:
        """Set the clocks back, and yield a new store and the size of that jump.

        The model's time cannot go back. So the block uses another store, and treats the model's time as the wrong one.
        """
        self._jump(-(jump_s := self.dice.choice(JUMPS_S)))
        with closing(self._target(self.environment)) as store:
            yield store, jump_s
        self._jump(jump_s)

    def _jump(self, seconds: float) -> None:
        self.environment.move_wall_clock(seconds)
        self.environment.sleep(PAUSE_S)
        self.note_outage()

    def _put_versions_ahead(self, client: Any, seconds: float) -> None:
        self._jump(seconds)
        self.succeed(client.put, "another key", "1", consistency="weak")
        self._jump(-seconds)

    def _next_fence(self, client: Any) -> int:
        self.succeed((lock := client.lock("report")).acquire)
        fence: int = lock.fence
        self.succeed(lock.release)
        return fence

    def _check_recent_history(self, earlier: Any, later: Any) -> None:
        """Either clock may be the right one, so entries age by the earlier clock and are dated by their writer's."""
        self._put_and_delete(earlier, "recent")
        self.succeed(later.put, "recent", "1")
        self.succeed(earlier.delete, "recent")  # This entry inherits the later time.
        entries = self.succeed(earlier.history, "recent")
        require(len(entries) == 4, "a clock that is ahead removed recent history entries", entries)
        apart_s = (entries[0].time - entries[-1].time).total_seconds()
        require(apart_s > JUMPS_S[-1] / 2, "a history entry was dated by another node's clock", entries)

    def _put_and_delete(self, client: Any, key: str) -> None:
        self.succeed(client.put, key, "1")
        self.succeed(client.delete, key)

    def _write(self, client: Any, value: str, *keys: str) -> datetime:
        """Write the keys in one transaction, and return a time between it and the next one."""
        self.succeed(client.txn, [Put(key, value) for key in keys])
        self.environment.sleep(1)
        moment = datetime.fromtimestamp(self.environment.now(), UTC)
        self.environment.sleep(1)
        return moment

    def _check_plan(self, client: Any, to: datetime, expected: dict[str, str]) -> None:
        plan = {each.key: each.action for each in self.succeed(client.plan_rollback, "", to) if each.key in expected}
        require(plan == expected, "a plan trusts the time of a wrong clock", (plan, expected))
