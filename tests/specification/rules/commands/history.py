"""The rules for `kvstore policy`, `kvstore history` and the rollback of a key."""

import json
from typing import Any

from tests.specification.comparison import require
from tests.specification.machine import as_datetime, step
from tests.specification.model.state import Change, Refused
from tests.specification.rules.commands.base import CommandClient, flags
from tests.specification.rules.documents import duration, parse
from tests.specification.rules.history import had_policy, has_history
from tests.specification.rules.operations import draw_condition, if_match


class HistoryCommandRules(CommandClient):
    policies_at_start = (1, 2, 3)

    def _setting_flags(self, settings: dict[str, Any]) -> list[str]:
        return flags(**settings | {"keep_for": duration(self.dice, settings.get("keep_for"))})

    @step(when=has_history, weight=1.5)
    def policy_set_command(self) -> None:
        prefix, policy, accepts = self.dice.prefix(), self.draw_policy(), self.dice.chance(0.5)
        expected = self.predict(lambda: _policy_fields(self.model.set_policy(prefix, policy, accepts)))
        self.check_command(
            expected, "policy set", prefix, *self._setting_flags(vars(policy)), *flags(accept_loss=accepts)
        )

    @step(when=has_history, weight=1.5)
    def policy_update_command(self) -> None:
        prefix = self.dice.choice([*self.model.state.policies, self.dice.prefix()])
        given = dict(self.dice.some(vars(self.draw_policy()).items(), 0, 3))
        unset = [f"--unset={name.replace('_', '-')}" for name, value in given.items() if value is None]
        given["accept_loss"] = self.dice.chance(0.3)
        expected = self.predict(lambda: _policy_fields(self.model.update_policy(prefix, **given)))
        self.check_command(expected, "policy update", prefix, *self._setting_flags(given), *unset)

    @step(when=has_history)
    def policy_remove_and_list_commands(self) -> None:
        prefix, accepts = self.dice.prefix(), self.dice.chance(0.3)
        removed = self.predict(lambda: {"prefix": prefix, "removed": self.model.remove_policy(prefix, accepts)})
        self.check_command(removed, "policy remove", prefix, *flags(accept_loss=accepts))
        listed = self.predict(lambda: {"policies": [*map(_policy_fields, self.model.policies())]})
        self.check_command(listed, "policy list")

    def _key_with_history(self) -> str:
        return max((self.key() for _ in range(3)), key=lambda key: len(self.model.entries(key)))

    @step(when=had_policy, weight=2)
    def history_command(self) -> None:
        key, limit = self._key_with_history(), self.dice.one_of(None, None, 1, 2, 3)
        expected = self.predict(lambda: {"entries": [*map(_entry_fields, self.model.history(key)[:limit])]})
        self.check_command(expected, "history", key, *flags(limit=limit))

    @step(when=had_policy, weight=1.5)
    def prefix_history_command(self) -> None:
        prefix, since = self.dice.prefix(), self.dice.one_of(None, self.dice.choice(self.subject.moments))
        arguments = flags(prefix=prefix, since=since and as_datetime(since).isoformat())
        changes = self.predict(lambda: self.model.prefix_history(prefix, since))
        if isinstance(changes, Refused):
            self.check_command(changes, "history", *arguments)
        elif changes and not (since and any(self.model.may_be_dated_before(each, since) for each in changes)):
            result = self.command("history", *arguments, code=None)
            has_gaps = bool(gaps := json.loads(result.output).get("gaps", []))
            others = {(gap["reason"], not gap["until"]) for gap in gaps if gap["reason"] != "erased"}
            if not (since or prefix) and others == {("off", True)}:
                self.compare("the exit code of a list of all histories", 0, result.code)
            elif not (since and gaps and all(gap["reason"] == "off" and gap["until"] for gap in gaps)):
                self.compare("the exit code of `kvstore history --prefix`", int(has_gaps), result.code)
            shown = parse(result.output).changes
            times = [each.time for each in shown]
            require(times == sorted(times, reverse=True), "`kvstore history` does not start with the newest", shown)
            expected = [
                {"key": each.version.key, "version": each.version, "token": each.token, "deleted": each.value is None}
                | {"size": None if each.value is None else len(each.value)}
                for each in changes
            ]
            self.compare("`kvstore history --prefix`", expected, sorted(shown, key=lambda each: each.key))
            limit = self.dice.randint(1, len(shown))
            newest = [{"time": time} for time in times[:limit]]
            result = self.command("history", *arguments, *flags(limit=limit), code=None if has_gaps else 0)
            self.compare("`kvstore history --limit`", {"changes": newest}, parse(result.output))

    @step(when=had_policy)
    def erase_history_command(self) -> None:
        key, prefix, allows_all = self._key_with_history(), self.dice.prefix(), self.dice.chance(0.5)
        if self.dice.chance(0.5):
            expected = self.predict(lambda: {"key": key, "erased": self.model.erase_history(key)})
            self.check_command(expected, "history", key, "--erase", "--yes")
            return
        expected = Refused("BadRequest")
        if prefix or allows_all:
            expected = self.predict(lambda: {"prefix": prefix, "erased": self.model.erase_prefix_history(prefix)})
        self.check_command(expected, "history", *flags(prefix=prefix, all=allows_all), "--erase", "--yes")

    @step(when=had_policy, weight=2)
    def rollback_command(self) -> None:
        key = self._key_with_history()
        if versions := [each for each in self.model.versions.get(key, ()) if each.text]:
            version, condition = self.dice.recent(versions), draw_condition(self.dice, self.model, key)
            condition = None if condition == "absent" or self.dice.chance(0.4) else condition
            expected = self.predict(lambda: self.model.rollback(key, version, condition))
            self.check_command(expected, "rollback", key, version.text, *flags(**if_match(condition)))


def _policy_fields(policy: dict[str, Any]) -> dict[str, Any]:
    return policy | {"keep_for": policy["keep_for"] and f"{policy['keep_for']:g}s"}


def _entry_fields(change: Change) -> dict[str, Any]:
    fields = {"version": change.version, "token": change.token, "value": change.value, "expires_at": change.expires_at}
    fields |= {"time": change.commit.time} if change.is_recorded else {}
    return fields | {"deleted": change.value is None, "content_type": change.content_type or None}
