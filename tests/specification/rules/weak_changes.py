"""The rules for weak increments and appends on a healthy store. outages.py has those at a cut-off site."""

from dataclasses import replace
from itertools import product
from typing import Any

from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.rules.keys import KeyRules
from tests.specification.rules.listings import draw_selection, without_versions
from tests.specification.rules.operations import arguments, for_client
from tests.specification.rules.writes import DELIVERY_S


class WeakChangeRules(KeyRules):
    def _level(self) -> str:
        return self.dice.one_of("weak", "eventual")

    def _change(self, key: str) -> Operation:
        change = self.plain_operation("incr", "append", "append", key=key)
        return replace(change, value=b"%d" % self.dice.randrange(10)) if change.value is not None else change

    def _leave_waiting(self, key: str, client: Any) -> None:
        """An idle node delivers its first change at once, and the second after a pause."""
        for change in (Operation("append", key, b"1"), self._change(key)):
            self.run_alone(change, client, self._level())

    @step("Client.incr", "Client.append", "Client.batch", when=lambda self: not self.store.weak_quorum, weight=2)
    def several_weak_changes(self) -> None:
        """The changes of one client wait together. Its estimates include them, and they are applied in order."""
        self.settle(quiet_s=DELIVERY_S)
        keys, client = [self.key(), self.key()], self.new_client(routing=False)
        for _ in range(self.dice.randint(1, 5)):
            change, level = self._change(self.dice.choice(keys)), self._level()
            if self.dice.chance(0.2):
                batch = [change, self._change(change.key)]
                expected = self.model.batch(batch, level)
                self.compare("batch", expected, self.call(client.batch, [*map(for_client, batch)], consistency=level))
            else:
                self.run_alone(change, client, level)
            if self.dice.chance(0.3) and self.model.may("read", change.key):
                current = self.model.current(change.key)
                estimate = current and {"value": current.value, "content_type": current.content_type}
                self.compare("the estimate", estimate, self.call(client.get, change.key, consistency=level))
        self.wait_for_delivery()
        self.succeed(client.close)

    @step("Client.list", "Client.count", when=lambda self: not self.store.weak_quorum, has_caller=False)
    def list_after_weak_change(self) -> None:
        """Listings and counts at the node that took a change include it, at every level."""
        client = self.new_client(routing=False)
        ways = {"consistency": self._level()}, {"consistency": "strong"}, {"snapshot": True}
        for how, is_count in product(ways, (True, False)):
            self.run_alone(Operation("delete", key := self.key()))
            self.settle(quiet_s=DELIVERY_S)
            self._leave_waiting(key, client)
            if is_count:
                self.compare("count", len(self.model.readable("")), self.call(client.count, **how))
            else:
                options = draw_selection(self.dice) if self.dice.chance(0.2) else {"values": True}
                listed = self.call(client.list, **options, **how)
                self.model.advance(self.environment.now())  # A strong listing has waited for the delivery.
                self.compare("list", without_versions(self.model.listing(**options)), listed)
            self.wait_for_delivery()
        self.succeed(client.close)

    @step("Client.delete", when=lambda self: not self.store.weak_quorum, has_caller=False)
    def delete_after_weak_change(self) -> None:
        """Every kind of delete at the node that took a change stays later than the change."""
        client = self.new_client(routing=False)
        for kind in ("weak", "strong", "batch", "transaction", "prefix"):
            self.settle(quiet_s=DELIVERY_S)
            delete = Operation("delete", key := self.key())
            if self.model.state.history_policy(key):
                continue
            self._leave_waiting(key, client)
            if kind == "transaction":
                self.run_transaction([delete], client)
            elif kind == "batch":
                self.compare("batch", self.model.batch([delete]), self.call(client.batch, [for_client(delete)]))
            elif kind == "prefix":
                self.compare("prefix delete", self.model.delete_prefix(key), self.call(client.delete_prefix, key))
            else:
                self.run_alone(delete, client, self._level() if kind == "weak" else kind)
            self.wait_for_delivery()
            self.audit()
        self.succeed(client.close)

    @step(when=lambda self: not self.store.weak_quorum, weight=0.5, has_caller=False)
    def create_key_with_appends(self) -> None:
        """The first append sets the content type. A batch with appends is weak only if the call itself says so."""
        key, client = self.key(), self.new_client(routing=False, consistency="weak")
        batch = [Operation("append", key, b"1", content_type) for content_type in ("text/html", "text/css", None)]
        for options in ({}, {"consistency": "weak"}):
            self.settle(quiet_s=DELIVERY_S)
            self.run_alone(Operation("delete", key))
            expected = self.model.batch(batch, options.get("consistency", "strong"))
            self.compare("batch", expected, self.call(client.batch, [*map(for_client, batch)], **options))
            self.wait_for_delivery()
            self.audit()
        self.succeed(client.close)

    @step("Client.incr", "Client.append", weight=0.5)
    def weak_change_with_a_guard(self) -> None:
        for guard in ({"min": 0}, {"max": 1_000}, {"condition": "exists"}):
            self.run_alone(Operation("incr", self.key(), **guard), level=self._level())
        self.run_alone(Operation("append", self.key(), b"1", condition="absent"), level=self._level())

    @step("Session.incr", "Session.append", when=lambda self: not self.store.weak_quorum)
    def session_after_weak_change(self) -> None:
        """The next call of a session comes after its change, although the change waits and another node gets it."""
        self.settle(quiet_s=DELIVERY_S)
        change = self._change(self.key())
        self.run_alone(change, self.session(), self._level())
        other = self.new_client(node=self.caller.node + 1, routing=False)
        following = self.plain_operation("get", "put", "put", "delete", "getset", key=change.key)
        level = None if following.kind == "getset" else self.dice.level()
        if following.kind == "get" and level != "strong" and self.model.may("read", change.key):
            value = getattr(self.model.current(change.key), "value", None)
            found = self.succeed(self.session(other).get, change.key, consistency=level)
            self.compare("the session's read", value, found and found.value)
        else:
            self.run_alone(following, self.session(other), level)
        self.wait_for_delivery()
        self.succeed(other.close)

    @step("Client.get", when=lambda self: not self.store.weak_quorum)
    def read_at_least_weak_append(self) -> None:
        self.settle(quiet_s=DELIVERY_S)
        append = Operation("append", self.key(), b"1")
        expected = self.predict(lambda: self.model.transact([append], "weak")[0])
        self.compare(
            "append", expected, written := self.call(self.client.append, **arguments(append), consistency="weak")
        )
        if not isinstance(expected, Refused):
            with self.as_root():
                other, at_least = (
                    self.new_client(node=self.dice.randrange(3)),
                    self.dice.one_of(written, written.version),
                )
                found = self.call(other.get, append.key, at_least=at_least, consistency=self.dice.level())
                self.compare("get", {"value": self.model.current(append.key).value}, found)
                self.succeed(other.close)
            self.wait_for_delivery()
