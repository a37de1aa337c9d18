"""The rules for policies and for reading and erasing history."""

from typing import Any

import kvstore
from tests.specification.comparison import require
from tests.specification.machine import as_datetime, step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Change, Moment, Policy, Refused
from tests.specification.rules.writes import WriteRules
from tests.specification.world import KEYS


def has_history(machine: WriteRules) -> bool:
    return machine.store.has_history


def had_policy(machine: WriteRules) -> bool:
    return bool(machine.model.state.values) and any(state.policies for state in machine.model.states)


class HistoryRules(WriteRules):
    def begin(self) -> None:
        """Most examples record all keys from the start, because only then does the manual promise much."""
        super().begin()
        if self.store.has_history and self.dice.chance(0.75):
            self.settle(min(self.store.version_lag_s, 1))
            self.change_policy(self.dice.one_of("", "", "a"), Policy(self.dice.one_of(50, 50, 4)))

    def check_everything(self) -> None:
        super().check_everything()
        for key in KEYS if self.store.has_history else ():
            self.check_history(key)

    @step("Client.set_policy", when=has_history, weight=0.7)
    def set_policy(self) -> None:
        self.change_policy(self.dice.prefix(), self.draw_policy(), accept_loss=self.dice.chance(0.5))

    @step("Client.update_policy", when=has_history, weight=0.7)
    def update_policy(self) -> None:
        prefix = self.dice.choice([*self.model.state.policies, self.dice.prefix()])
        self._update_policy(prefix, dict(self.dice.some(vars(self.draw_policy()).items(), 0, 2)))
        if settings := [name for name, each in vars(self.model.state.policies.get(prefix, Policy())).items() if each]:
            self.settle()
            self._update_policy(prefix, {self.dice.choice(settings): None})

    def _update_policy(self, prefix: str, given: dict[str, Any]) -> None:
        given = given | {"accept_loss": self.dice.chance(0.3)}
        self.check(lambda: self.model.update_policy(prefix, **given), self.client.update_policy, prefix, **given)

    @step("Client.remove_policy", when=had_policy, weight=0.5)
    def remove_policy(self) -> None:
        self._remove_policy(self.dice.prefix(), accept_loss=self.dice.chance(0.3))

    @step(when=has_history, weight=0.3)
    def remove_nested_policy(self) -> None:
        """The nested policy keeps more, so its removal would discard history."""
        for prefix, versions in (("a/", 50), ("a", 20)):
            self.change_policy(prefix, Policy(versions))
            self.settle()
        self._remove_policy("a/", accept_loss=self.dice.chance(0.3))

    def _remove_policy(self, prefix: str, **options: bool) -> None:
        self.check(lambda: self.model.remove_policy(prefix, **options), self.client.remove_policy, prefix, **options)

    @step("Client.policies", when=has_history, weight=0.5)
    def list_policies(self) -> None:
        self.check(self.model.policies, self.client.policies)

    @step("Client.put", when=had_policy)
    def lengthen_history(self) -> None:
        key = self.key()
        for _ in range(self.dice.randint(2, 6)):
            self.run_alone(self.plain_operation("put", "put", "put", "delete", "touch", key=key))
            self.settle()
        self.check_history(key)

    @step("Client.history", when=had_policy, weight=3)
    def read_history(self) -> None:
        for key in dict.fromkeys((self.key(), self.key())):
            self.check_history(key)

    def check_history(self, key: str) -> None:
        entries, found = self.predict(lambda: self.model.history(key)), self.call(self.client.history, key)
        if isinstance(entries, Refused) or isinstance(found, Exception):
            self.compare("history", entries, found)
            return
        names = ("value", "content_type", "expires_at", "version", "token")
        self.compare(
            "history", [{"key": key} | {name: getattr(each, name) for name in names} for each in entries], found
        )
        self.seen["long history"] += len(entries) > 6
        times = [entry.time for entry in found]
        require(times == sorted(times, reverse=True), "the times of a history decrease", found)
        for entry, shown in zip(entries, found, strict=True):
            self._check_time(entry, shown.time.timestamp())

    def _check_time(self, entry: Change, time: float) -> None:
        if entry.is_recorded:
            self.compare("history.time", entry.commit.time, time)
            entry.commit.shown_time = entry.commit.shown_time or time
            require(entry.commit.shown_time == time, "the entries of a transaction have different times", entry)
        elif self.store.is_cluster:
            earliest, latest = (
                entry.commit.time - self.store.version_lag_s,
                max(entry.commit.time, self.model.restored_at),
            )
            self.compare("the time of an unrecorded value", min(max(time, earliest), latest), time)

    @step("Client.erase_history", when=had_policy, weight=0.5)
    def erase_history(self) -> None:
        key = self.key()
        self.check(lambda: self.model.erase_history(key), self.client.erase_history, key)
        self.check_history(key)

    @step("Client.erase_prefix_history", when=had_policy, weight=0.5)
    def erase_prefix_history(self) -> None:
        prefix = min(self.dice.prefix(), self.dice.prefix(), key=len)
        with self.as_root():
            for key in self.dice.sample(KEYS, 5):
                self.run_alone(Operation("put", key, b"1"))
                self.settle()
        self.check(lambda: self.model.erase_prefix_history(prefix), self.client.erase_prefix_history, prefix)

    @step("Client.prefix_history", when=had_policy, weight=2)
    def prefix_history(self) -> None:
        prefix, gaps = self.dice.prefix(), []
        since = self.dice.one_of(None, self.dice.recent(self.subject.moments), self.dice.choice(self.subject.moments))
        entries = self.predict(lambda: self.model.prefix_history(prefix, since))
        found = self.call(self.client.prefix_history, prefix, since and as_datetime(since), on_gap=gaps.append)
        if isinstance(entries, Refused):
            self.compare("prefix_history", entries, found)
        elif not self.has_no_history(prefix, "prefix_history", found):
            if since and any(self.model.may_be_dated_before(entry, since) for entry in entries):
                return
            expected = [
                {"key": each.version.key, "version": each.version, "token": each.token}
                | {"deleted": each.value is None, "size": None if each.value is None else len(each.value)}
                for each in entries
            ]
            self.compare("prefix_history", expected, found)
            self._check_gaps(prefix, since, gaps)

    def _check_gaps(self, prefix: str, since: Moment | None, gaps: list[kvstore.HistoryGap]) -> None:
        for change in self.model.unlisted_changes(prefix, since):
            key, time = change.version.key, change.commit.time - self.store.tolerance_s
            if not change.is_recorded:
                time -= self.store.version_lag_s
            own = [gap for gap in gaps if gap.key == key or (gap.is_prefix and key.startswith(gap.key))]
            is_reported = any(gap.until is None or time <= gap.until.timestamp() for gap in own)
            require(is_reported, "prefix_history leaves out a change without a gap", f"{change} is not in {gaps}")
        for gap in gaps:
            is_possible = self.model.may_have_gap(gap.reason, gap.key, gap.is_prefix, since)
            require(is_possible, f"prefix_history reports a false gap ({gap.reason})", gap)
            self.seen[f"gap {gap.reason}"] += 1

    def has_no_history(self, prefix: str, what: str, result: Any) -> bool:
        """Return True if the result is NotFound, which it may be only without any history under the prefix."""
        if is_missing := isinstance(result, kvstore.NotFound):
            covered = [key for key in KEYS if key.startswith(prefix)]
            has_any = any(self.model.entries(key) or self.model.state.history_policy(key) for key in covered)
            require(not has_any, f"{what} gave NotFound despite a history", result)
        return is_missing
