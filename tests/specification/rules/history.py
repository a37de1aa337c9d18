"""The rules for policies, history and rollbacks."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from hypothesis import strategies as st

import kvstore
from kvstore.cli.common.terminal.progress import showing_client_log
from tests.specification.comparison import require
from tests.specification.machine import KEYS, as_datetime, keys, pick, picks, policies, prefixes, step
from tests.specification.model.history import VERSION_LAG_S, Moment
from tests.specification.model.state import Policy, Refused
from tests.specification.rules.operations import conditions, if_match, resolve_condition
from tests.specification.rules.writes import WriteRules

PLANS_PER_STEP = 6
setting_names = st.lists(st.sampled_from([*vars(Policy())]), max_size=2, unique=True)


@contextmanager
def logged_warnings() -> Iterator[list[str]]:
    warnings: list[str] = []
    with showing_client_log(warnings.append, logging.WARNING):
        yield warnings


def has_history(machine: WriteRules) -> bool:
    return machine.store.has_history


def had_policy(machine: WriteRules) -> bool:
    return bool(machine.model.state.values) and any(state.policies for state in machine.model.states)


class HistoryRules(WriteRules):
    @step("Client.set_policy", when=has_history, prefix=prefixes, settings=policies)
    def set_policy(self, prefix: str, settings: tuple) -> None:
        before = self.model.settings_in_force(prefix)
        with logged_warnings() as warnings:
            self.change_policy(prefix, settings)
        for name in before - self.model.settings_in_force(prefix):
            require(any(name in warning for warning in warnings), f"set_policy turned {name} off silently", warnings)

    @step("Client.update_policy", when=has_history, prefix=prefixes, settings=policies, names=setting_names)
    def update_policy(self, prefix: str, settings: tuple, names: list[str]) -> None:
        given = {name: getattr(Policy(*settings), name) for name in names}
        self.check(lambda: self.model.update_policy(prefix, **given), self.client.update_policy, prefix, **given)

    @step("Client.remove_policy", "Client.policies", when=had_policy, prefix=prefixes)
    def remove_policy(self, prefix: str) -> None:
        self.check(lambda: self.model.remove_policy(prefix), self.client.remove_policy, prefix)
        self.check(self.model.policies, self.client.policies)

    @step("Client.history", "Client.erase_history", when=had_policy, key=keys)
    def erase_history(self, key: str) -> None:
        self.check_history(key)
        self.check(lambda: self.model.erase_history(key), self.client.erase_history, key)

    @step("Client.erase_prefix_history", when=had_policy, prefix=prefixes)
    def erase_prefix_history(self, prefix: str) -> None:
        self.check(lambda: self.model.erase_prefix_history(prefix), self.client.erase_prefix_history, prefix)

    @step("Client.prefix_history", when=had_policy, prefix=prefixes, number=st.none() | picks)
    def prefix_history(self, prefix: str, number: int | None) -> None:
        since = None if number is None else pick(self.moments, number)
        gaps: list[kvstore.HistoryGap] = []
        found = self.call(self.client.prefix_history, prefix, since and as_datetime(since), on_gap=gaps.append)
        if not self._has_no_history(prefix, "prefix_history", found):
            expected = [
                {"key": each.version.key, "version": each.version, "token": each.token}
                | {"deleted": each.value is None, "size": None if each.value is None else len(each.value)}
                for each in self.model.prefix_history(prefix, since)
            ]
            self.compare("prefix_history", expected, found)
            self._check_gaps(prefix, since, gaps)

    def _check_gaps(self, prefix: str, since: Moment | None, gaps: list[kvstore.HistoryGap]) -> None:
        for change in self.model.unlisted_changes(prefix, since):
            key, time = change.version.key, change.commit.time - self.store.tolerance_s
            if self.store.is_cluster and not change.is_recorded:
                time -= VERSION_LAG_S
            own = [gap for gap in gaps if gap.key == key or (gap.is_prefix and key.startswith(gap.key))]
            is_reported = any(gap.until is None or time <= gap.until.timestamp() for gap in own)
            require(is_reported, "prefix_history leaves out a change without a gap", f"{change} is not in {gaps}")
        for gap in gaps:
            is_possible = self.model.may_have_gap(gap.reason, gap.key, gap.is_prefix, since)
            require(is_possible, f"prefix_history reports a false gap ({gap.reason})", gap)
            self.seen[f"gap {gap.reason}"] += 1

    def _has_no_history(self, prefix: str, what: str, result: Any) -> bool:
        """Return True if the result is NotFound, which it may be only without any history under the prefix."""
        if is_missing := isinstance(result, kvstore.NotFound):
            covered = [key for key in KEYS if key.startswith(prefix)]
            has_any = any(self.model.entries(key) or self.model.state.history_policy(key) for key in covered)
            require(not has_any, f"{what} gave NotFound despite a history", result)
        return is_missing

    @step("Client.rollback", when=had_policy, key=keys, number=picks, condition=conditions)
    def roll_back_key(self, key: str, number: int, condition: str | None) -> None:
        if versions := [each for each in self.model.versions if each.key == key and each.text]:
            version = pick(versions, number)
            required = resolve_condition({"key": key, "condition": condition}, self.model)
            self.check(
                lambda: self.model.rollback(key, version, required),
                self.client.rollback,
                key,
                version.text,
                **if_match(required),
            )

    @step("Client.plan_rollback", when=had_policy, prefix=prefixes, number=picks)
    def plan_rollbacks(self, prefix: str, number: int) -> None:
        for offset in range(min(PLANS_PER_STEP, len(self.moments))):
            self.checked_plan(prefix, pick(self.moments, number + offset))

    @step(when=had_policy, key=keys, number=picks)
    def plan_rollback_to_entry(self, key: str, number: int) -> None:
        """The state at the time of an entry includes its whole transaction."""
        if commits := [entry.commit for entry in self.model.entries(key) if entry.commit.shown_time]:
            commit = pick(commits, number)
            indexes = {moment.index for moment in self.moments}
            if {commit.index - 1, commit.index} <= indexes:  # No other commit can have the same time.
                self.checked_plan("", Moment(commit.shown_time, commit.index))

    @step(when=had_policy, prefix=prefixes, number=st.integers(1, 8))
    def roll_back_prefix(self, prefix: str, number: int) -> None:
        to = pick(self.moments, number)
        if (plan := self.checked_plan(prefix, to)) is None:
            return
        outcomes: dict[str, list[str]] = {name: [] for name in ("put", "delete", "unknown", "owned", "rejected")}
        for key, action in plan.items():
            outcome = "unknown" if action == "before-policy" else action
            if outcome in ("put", "delete"):
                refused = self.predict(lambda: self.model.apply_step(key, outcome, to))  # noqa: B023
                outcome = "rejected" if isinstance(refused, Refused) else outcome
            outcomes[outcome].append(key)
        code = 1 if outcomes["unknown"] or outcomes["rejected"] else 0
        report = self.command("rollback", "--prefix", prefix, "--to", as_datetime(to).isoformat(), "--yes", code=code)
        expected = {"restored": len(outcomes.pop("put")), "deleted": len(outcomes.pop("delete")), **outcomes}
        require(
            expected == {name: report.get(name, []) for name in expected}, "the report of a rollback differs", report
        )
        self.settle()
        self.audit()
        self.checked_plan(prefix, to, "repeated plan")

    def checked_plan(self, prefix: str, to: Moment, what: str = "plan") -> dict[str, str] | None:
        """Return the action of each key in the store's plan, or None if there is no plan that can be checked."""
        covered = [key for key in KEYS if key.startswith(prefix)]
        if self.store.is_cluster and any(self.model.may_be_misdated(key, to) for key in covered):
            return None
        steps = self.call(self.client.plan_rollback, prefix, as_datetime(to))
        if self._has_no_history(prefix, what, steps):
            return None
        require(isinstance(steps, list), f"{what} raised {type(steps).__name__}", steps)
        plan = {each.key: _action_of(each) for each in steps}
        require(
            [each.key for each in steps] == [key for key in covered if key in plan], f"{what} has wrong keys", steps
        )
        for key in covered:
            allowed, action = self.model.allowed_steps(key, to, self.store.tolerance_s), plan.get(key, "nothing")
            detail = f"for {key} at {to}: {steps}"
            require(action in allowed, f"{what} says {action} instead of {' or '.join(sorted(allowed))}", detail)
            self.seen[f"step {action}"] += 1
        for each in steps:
            current = self.model.current(each.key)
            self.compare(f"{what}.version", current and current.version, each.version)
            if each.action == "put":
                then = self.model.value_to_restore(each.key, to)
                state = {"value": then.value, "content_type": then.content_type, "expires_at": then.expires_at}
                self.compare(f"{what}.entry", state, each.entry)
                self.compare(f"{what}.ttl", then.expires_at and then.expires_at - self.model.now, each.ttl)
        return plan


def _action_of(each: Any) -> str:
    return (
        each.reason
        if (each.action, each.reason) in (("unknown", "owned"), ("delete", "before-policy"))
        else each.action
    )
