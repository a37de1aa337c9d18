"""The rules for batches, listings and counts in a session. outages.py has the one for a cut-off site."""

from typing import Any

from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.rules.operations import for_client
from tests.specification.rules.weak_changes import WeakChangeRules
from tests.specification.rules.writes import DELIVERY_S

METHODS = ("batch", "get_many", "put_many", "list", "pages", "count")


class SessionRangeRules(WeakChangeRules):
    @step(*(f"Session.{method}" for method in METHODS), when=lambda self: not self.store.weak_quorum, weight=2)
    def session_reads_its_batch(self) -> None:
        """Another node shows a session's weak writes at once, although its changes still wait."""
        self.settle(quiet_s=DELIVERY_S)
        key, kind = self.key(), self.dice.one_of("change", "change", "change", "put", "delete", "put_many")
        read = self.dice.one_of("list", "pages", "count", "get_many")
        is_sync = self.caller.is_sync and read != "pages"  # Only the asynchronous client has a cursor.
        with self.as_root():
            writer = self.new_client(routing=False)
            other = self.new_client(node=self.caller.node + 1, routing=False, is_sync=is_sync)
            session = self.succeed(writer.session, consistency="weak")
            if kind == "put_many":
                (expected,) = self.model.batch([Operation("put", key, b"1")], "weak")
                result = self.call(session.put_many, {key: b"1"})
                self.compare("put_many", expected if isinstance(expected, Exception) else None, result)
            else:
                batch = [self._change(key) if kind == "change" else self.plain_operation(kind, key=key)]
                expected = self.model.batch(batch, "weak")
                self.compare("batch", expected, self.call(session.batch, [*map(for_client, batch)], consistency="weak"))
            resumed = self.succeed(other.session, session.header, consistency=self.dice.level())
            self._read_in_session(resumed, read, key)
            self.wait_for_delivery()
            self.succeed(writer.close)
            self.succeed(other.close)

    def _read_in_session(self, session: Any, read: str, key: str) -> None:
        values = {name: change.value for name, change in self.model.readable(key).items()}
        match read:
            case "list":
                listed = self.succeed(session.list, key, values=True)
                self.compare("the session's listing", [*sorted(values.items())], [(e.key, e.value) for e in listed])
            case "pages":
                pages, listed = self.succeed(session.pages, key, values=True), []
                while not pages.is_over:
                    listed += self.succeed(pages.next_page)
                self.compare("the session's pages", [*sorted(values.items())], [(e.key, e.value) for e in listed])
            case "count":
                self.compare("the session's count", len(values), self.call(session.count, key))
            case _:
                found = self.succeed(session.get_many, [key]).get(key)
                self.compare("the session's batch of gets", values.get(key), found and found.value)
