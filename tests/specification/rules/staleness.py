"""The rules for reads with `max_staleness`.

Every result must be a state that the key had within the bound, and within the age in its receipt.
"""

from contextlib import closing
from datetime import timedelta
from typing import Any

import kvstore
from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.rules.outages import TIMEOUT_S
from tests.specification.rules.writes import WriteRules
from tests.specification.world import SHORT_TTL_S

BOUNDS_S = (0.5, 2.0, 10.0)
LONG_BOUND_S = 30.0
SHORTEST_BOUND_S = 0.001
"""This is shorter than the pause between two steps, so a read with it always gets the current state."""
JUST_OVER_S = 0.02


class StalenessRules(WriteRules):
    def _read(self, client: Any, key: str, bound_s: float, **options: Any) -> Any:
        """Read through a get or a batch, and return the value or the error."""
        options["max_staleness"] = self.dice.one_of(bound_s, timedelta(seconds=bound_s))
        if self.dice.chance(0.5):
            return self.call(client.get, key, **options)
        results = self.call(client.batch, [kvstore.Get(key)], **options)
        return results[0] if isinstance(results, list) else results

    def _read_current(self, key: str, bound_s: float) -> None:
        expected = self.predict(lambda: self.model.transact([Operation("get", key)])[0])
        self.compare("a bounded read", expected, self._read(self.client, key, bound_s))

    @step("Client.get", "Client.batch", weight=6)
    def read_after_the_bound(self) -> None:
        """The node has the key's earlier state in memory, from a read with a longer bound."""
        key, bound_s = self.key(), self.dice.choice(BOUNDS_S)
        self._read(self.client, key, LONG_BOUND_S)
        with self.as_root():
            self.run_alone(self.plain_operation("put", "put", "delete", "append", key=key))
        self.settle(bound_s + JUST_OVER_S)
        self._read_current(key, bound_s)

    @step(weight=4, has_caller=False)
    def read_within_the_bound(self) -> None:
        """A node may return the previous value, if the age in its receipt reaches back to the write."""
        key, bound_s = self.key(), self.dice.choice(BOUNDS_S)
        old = self.run_alone(Operation("put", key, b"1"))
        self.settle()
        self._read_current(key, SHORTEST_BOUND_S)
        new = self.run_alone(Operation("put", key, b"2"))
        if isinstance(old, Exception) or isinstance(new, Exception):
            return
        self.settle(waited_s := self.dice.uniform(0, bound_s / 2))
        found = self._read(self.client, key, bound_s)
        require(getattr(found, "version", None) in (old.version, new.version), "a bounded read is too old", found)
        if found.version == old.version:
            require(waited_s <= found.receipt.age <= bound_s, "a receipt has a wrong age", (found, waited_s, bound_s))

    @step(weight=3, has_caller=False)
    def read_expired_value_within_the_bound(self) -> None:
        key = self.key()
        self.run_alone(Operation("put", key, b"1", ttl=SHORT_TTL_S))
        self.settle()
        self._read_current(key, SHORTEST_BOUND_S)
        self.settle(SHORT_TTL_S)
        self._read_current(key, LONG_BOUND_S)

    @step(weight=6, has_caller=False)
    def read_within_the_bound_in_a_session(self) -> None:
        """A session that has learned of a change in any way does not get the earlier value from memory."""
        key, session = self.key(), self.succeed(self.client.session)
        old = self.run_alone(Operation("put", key, b"1"))
        self.settle()
        self._read(session, key, SHORTEST_BOUND_S)
        new = self.run_alone(self.dice.one_of(Operation("put", key, b"2"), Operation("delete", key)))
        if isinstance(old, Exception) or isinstance(new, Exception):
            return
        stale_put = kvstore.Put(key, b"3", if_match=old.version)
        match self.dice.one_of("put", "txn", "batch", "list"):
            case "put":
                self.compare("put", Refused("VersionMismatch"), self.call(session.put, key, b"3", if_match=old.version))
            case "txn":
                self.compare("txn", Refused("VersionMismatch"), self.call(session.txn, [stale_put]))
            case "batch":
                self.compare("batch", Refused("VersionMismatch"), self.succeed(session.batch, [stale_put])[0])
            case _:
                self.succeed(self.dice.one_of(session.list, session.count), key)
        expected = self.predict(lambda: self.model.transact([Operation("get", key)])[0])
        self.compare("a bounded read in a session", expected, self._read(session, key, LONG_BOUND_S))

    @step(has_caller=False)
    def contradict_the_bound(self) -> None:
        key, refused = self.key(), Refused("BadRequest")
        options = self.dice.one_of({"consistency": "weak"}, {"consistency": "eventual"}, {"r": 1})
        self.compare("a bound with a weaker choice", refused, self._read(self.client, key, 1.0, **options))
        self.compare("a bounded write", refused, self.call(self.client.batch, [kvstore.Delete(key)], max_staleness=1))

    @step(when=lambda self: self.store.can_cut_off, has_caller=False)
    def read_within_the_bound_without_a_quorum(self) -> None:
        """A node that is cut off serves present and absent keys until the bound has passed, and then fails."""
        bound_s, values = self.dice.choice(BOUNDS_S[:2]), {"present": b"1", "absent": None}
        with closing(type(self.store)(self.environment)) as store:
            client = store.connect(endpoints=store.site_endpoint, routing=False)
            self.succeed(client.put, "present", b"1")
            self.succeed(client.get_many, values, max_staleness=bound_s)
            store.cut_off_site()
            self.environment.sleep(0.8 * bound_s)
            for key, value in values.items():
                self.compare("a read within its bound", value and {"value": value}, self._read(client, key, bound_s))
            self.environment.sleep(0.2 * bound_s + JUST_OVER_S)
            for key in values:
                found = self._read(client, key, bound_s, timeout=TIMEOUT_S)
                self.compare("a read after its bound", Refused("Unavailable", "ReadFailed"), found)
            store.reconnect_site()
        self.note_outage()
