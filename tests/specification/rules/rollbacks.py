"""The rules for rolling back a key or a prefix."""

from typing import Any

from tests.specification.comparison import require
from tests.specification.machine import as_datetime, step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Moment, Refused
from tests.specification.rules.history import HistoryRules, had_policy
from tests.specification.rules.operations import draw_condition, if_match
from tests.specification.world import KEYS

CANDIDATE_MOMENTS = 4


class RollbackRules(HistoryRules):
    @step("Client.rollback", when=had_policy, weight=3)
    def roll_back_key(self) -> None:
        key = max(self.key(), self.key(), key=lambda key: len(self.model.entries(key)))
        if versions := [each for each in self.model.versions.get(key, ()) if each.text]:
            deletes = [each.version for each in self.model.entries(key) if each.value is None and each.version.text]
            version = self.dice.recent(deletes if deletes and self.dice.chance(0.5) else versions)
            condition = draw_condition(self.dice, self.model, key) if self.dice.chance(0.6) else None
            self.check(
                lambda: self.model.rollback(key, version, condition),
                self.client.rollback,
                key,
                version.text,
                **if_match(condition),
            )

    def _moment(self, prefix: str) -> Moment:
        """Choose a moment, preferably one for which the model demands many writes."""

        def demanded_writes(moment: Moment) -> int:
            return sum(self._allowed(key, moment) in ({"put"}, {"delete"}) for key in KEYS if key.startswith(prefix))

        candidates = self.dice.some(self.subject.moments, 1, CANDIDATE_MOMENTS)
        return max([self.dice.recent(self.subject.moments), *candidates][self.dice.chance(0.7) :], key=demanded_writes)

    def _allowed(self, key: str, to: Moment) -> set[str]:
        return self.model.allowed_steps(key, to, self.store.tolerance_s)

    @step("Client.plan_rollback", when=had_policy, weight=2)
    def plan_rollback(self) -> None:
        prefix = self.dice.prefix()
        self._checked_plan(prefix, self._moment(prefix))
        self._checked_plan(prefix, self.dice.choice(self.subject.moments))
        if (absent := [key for key in KEYS if not self.model.current(key)]) and self.dice.chance(0.5):
            before = self.subject.moments[-1]
            with self.as_root():
                self.run_alone(Operation("put", self.dice.choice(absent), b"1"))
            self.settle()
            self._checked_plan(prefix, before)

    @step("Client.plan_rollback", when=had_policy)
    def plan_rollback_to_entry(self) -> None:
        """The state at the time of an entry includes its whole transaction."""
        with self.as_root():
            self.check_history(key := self.key())
        if commits := [entry.commit for entry in self.model.entries(key) if entry.commit.shown_time]:
            commit = self.dice.choice(commits)
            indexes = {moment.index for moment in self.subject.moments}
            if {commit.index - 1, commit.index} <= indexes:  # No other commit can have the same time.
                self._checked_plan(self.dice.one_of("", "a/"), Moment(commit.shown_time, commit.index))

    @step("Client.plan_rollback", when=lambda self: had_policy(self) and self.model.registrations, weight=0.5)
    def roll_back_registered_key(self) -> None:
        """A rollback leaves the key of a registration alone."""
        key = self.model.registrations[0].key
        self._checked_plan(key, self.dice.choice(self.subject.moments))
        if versions := [entry.version for entry in self.model.entries(key) if entry.version.text]:
            version = self.dice.choice(versions)
            self.check(lambda: self.model.rollback(key, version, None), self.client.rollback, key, version.text)

    @step(when=had_policy)
    def roll_back_prefix(self) -> None:
        prefix = self.dice.prefix()
        to = self._moment(prefix)
        command = (
            "rollback",
            "--prefix",
            self.store.namespace + prefix,
            "--to",
            as_datetime(to).isoformat(),
            "-o",
            "json",
        )
        if not self.model.may_all("read", prefix):
            self.command(*command, "--yes", code=Refused("NotAllowed"))
        if (plan := self._checked_plan(prefix, to)) is None:
            return
        if self.dice.chance(0.15) or not self.model.may_all("write", prefix):
            self.command(*command, "--dry-run", code=None)
            return
        empties_prefix = set(plan.values()) == {"delete"} and self.call(self.client.count, prefix) == len(plan)
        outcomes: dict[str, list[str]] = {name: [] for name in ("put", "delete", "unknown", "owned", "rejected")}
        for key, action in plan.items():
            outcome = "unknown" if action == "before-policy" else action
            if outcome in ("put", "delete"):
                refused = self.predict(lambda: self.model.apply_step(key, outcome, to))  # noqa: B023
                outcome = "rejected" if isinstance(refused, Refused) else outcome
            outcomes[outcome].append(self.store.namespace + key)
        result = self.command(*command, "--yes", code=None)
        report = result.json
        was_off = not all(state.history_policy(prefix) for state in self.model.states[to.index :])
        require(not (was_off and report["is_covered"]), "a rollback overlooks a time without history", report)
        is_incomplete = outcomes["unknown"] or outcomes["rejected"] or not (report["is_covered"] or empties_prefix)
        code = 1 if is_incomplete else 4 if outcomes["owned"] else 0
        require(result.code == code, f"`kvstore rollback` exited with {result.code} instead of {code}", result)
        expected = {"restored": len(outcomes.pop("put")), "deleted": len(outcomes.pop("delete")), **outcomes}
        require(
            expected == {name: report.get(name, []) for name in expected}, "the report of a rollback differs", report
        )
        self.settle()
        self.audit()
        self._checked_plan(prefix, to, "repeated plan")

    def _checked_plan(self, prefix: str, to: Moment, what: str = "plan") -> dict[str, str] | None:
        """Return the action of each key in the store's plan, or None if there is no plan that can be checked."""
        covered = [key for key in KEYS if key.startswith(prefix)]
        steps = self.call(self.client.plan_rollback, prefix, as_datetime(to))
        if not self.model.may_all("read", prefix):
            self.compare(what, Refused("NotAllowed"), steps)
            return None
        if self.has_no_history(prefix, what, steps):
            return None
        require(isinstance(steps, list), f"{what} raised {type(steps).__name__}", steps)
        plan = {each.key: _action_of(each) for each in steps}
        require(
            [each.key for each in steps] == [key for key in covered if key in plan], f"{what} has wrong keys", steps
        )
        for key in covered:
            allowed, action = self._allowed(key, to), plan.get(key, "nothing")
            detail = f"for {key} at {to}: {steps}"
            require(action in allowed, f"{what} says {action} instead of {' or '.join(sorted(allowed))}", detail)
            self.seen[f"plan {'must' if len(allowed) == 1 else 'may'} say {action}"] += 1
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
