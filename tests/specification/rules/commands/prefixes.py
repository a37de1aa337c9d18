"""The rules for the commands that list, count, measure, delete or watch the keys with a prefix."""

import json

from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Change, Refused
from tests.specification.rules.commands.base import CommandClient, code_of, flags
from tests.specification.rules.documents import parse
from tests.specification.rules.listings import draw_selection
from tests.specification.world import KEYS

EVENT_S = 0.3
"""A watch starts, or prints an event, within this time."""
INTERRUPTED = 130


class PrefixCommandRules(CommandClient):
    def _snapshot_or_level(self) -> list[str]:
        return ["--snapshot"] if self.dice.chance(0.3) else self.read_flags()

    @step(weight=5)
    def list_command(self) -> None:
        prefix, selection = self.dice.prefix(), draw_selection(self.dice)
        entries = self.predict(lambda: self.model.listing(prefix, **selection))
        if not isinstance(entries, Refused):
            entries = {"keys": [entry | {"is_prefix": entry["is_prefix"] or None} for entry in entries]}
        self.check_command(entries, "list", prefix, *flags(**selection), *self._snapshot_or_level())

    @step(weight=1.5)
    def count_command(self) -> None:
        prefix = self.dice.prefix()
        count, arguments = self.predict(lambda: len(self.model.readable(prefix))), [prefix, *self._snapshot_or_level()]
        if isinstance(count, Refused):
            self.check_command(count, "count", *arguments)
        elif self.dice.chance(0.5):
            self.check_command({"prefix": prefix, "count": count}, "count", *arguments)
        else:
            self.check_raw_output(b"%d\n" % count, "count", *arguments)

    @step(weight=1.5)
    def usage_command(self) -> None:
        self.settle(EVENT_S)  # A single replica is measured, which must have the last write.
        prefix, depth = self.dice.prefix(), self.dice.one_of(0, 1, 1, 2)
        expected = self.predict(lambda: self.model.usage(prefix, depth))
        result = self.command("usage", "-o", "json", prefix, f"--depth={depth}", code=code_of(expected))
        if not isinstance(expected, Refused):
            report = json.loads(result.output)
            parts = [report, *(folder for folder in report["folders"] if folder["keys"])]
            shown = {part["prefix"]: (part["keys"], part["bytes"]) for part in parts}
            require(shown == expected, f"`kvstore usage` must show {expected}", shown)

    @step(weight=1.5)
    def delete_prefix_command(self) -> None:
        prefix, allows_all = self.dice.prefix(), self.dice.chance(0.4)
        misuse = self.dice.one_of(*[[]] * 8, ["a"], ["--if-match=*"])
        expected = Refused("BadRequest")
        if (prefix or allows_all) and not misuse:
            expected = self.predict(lambda: {"prefix": prefix, "deleted": self.model.delete_prefix(prefix)})
        self.check_command(expected, "delete", *flags(prefix=prefix, all=allows_all), *misuse)

    @step(weight=1.5)
    def watch_command(self) -> None:
        """Expiries are left to the rules for watches, because a store may report one late."""
        options = {name: self.dice.chance(0.5) for name in ("exact", "values", "initial")}
        prefix = self.dice.one_of("a", "a/1") if options["exact"] else self.dice.prefix()
        if not self.model.may_all("read", prefix):
            return
        self.settle(quiet_s=6 * EVENT_S)
        watched = [prefix] if options["exact"] else [key for key in KEYS if key.startswith(prefix)]
        changes: list[Change] = [*filter(None, map(self.model.current, watched))] if options["initial"] else []

        def write() -> None:
            self.settle(EVENT_S)
            for key in (self.dice.choice(watched), self.key(), self.dice.choice(watched)):
                deletes = self.model.current(key) and self.dice.chance(0.4)
                with self.as_root():
                    self.run_alone(Operation("delete", key) if deletes else Operation("put", key, b"\xff"))
                changes.extend([self.model.state.values[key]] * (key in watched))
                self.settle(EVENT_S)

        result = self.command("watch", prefix, *flags(**options), meanwhile=write, code=INTERRUPTED)
        expected = [
            {"key": each.version.key, "kind": "delete" if each.value is None else "put", "version": each.version}
            | {"value": each.value if options["values"] else None}
            for each in changes
        ]
        events = [event for event in map(parse, result.output.splitlines()) if event.kind != "expire"]
        self.compare("`kvstore watch`", expected, events)
