"""The rules for the remaining calls on keys: consistency levels, sessions, retries, batches and listings."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

from hypothesis import strategies as st

from tests.specification.comparison import require
from tests.specification.machine import KEYS, keys, pick, picks, prefixes, step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.rules.operations import arguments, drawn, for_client, levels, ttls
from tests.specification.rules.writes import WriteRules

DELIVERY_S = 5.0
"""How long a rule waits for a node to apply a weak increment or append."""

bounds = st.sampled_from([None, None, "a/", *KEYS])
listing_options = st.fixed_dictionaries(
    {
        "values": st.booleans(),
        "start": bounds,
        "end": bounds,
        "after": bounds,
        "reverse": st.booleans(),
        "delimiter": st.sampled_from([None, "/"]),
        "limit": st.sampled_from([None, 1, 2]),
    }
)


def both(*methods: str) -> list[str]:
    return [f"{owner}.{method}" for owner in ("Client", "Session") for method in methods]


class KeyRules(WriteRules):
    def __init__(self) -> None:
        super().__init__()
        self.session: Any = None

    def disconnect(self) -> None:
        self.session = None
        super().disconnect()

    def callers(self) -> list[Any]:
        """Return the client, and a session that continues the previous one. The same rules hold for both."""
        self.session = self.succeed(self.client.session, self.session and self.session.header)
        return [self.client, self.session]

    @step(*both("get", "put", "delete"), "Client.session", fields=drawn("get", "put", "delete"), level=levels)
    def plain_operation(self, fields: dict[str, Any], level: str) -> None:
        for caller in self.callers():
            self.run_alone(self.resolve(fields), caller, level)
            self.settle()

    @step(*both("incr", "append", "touch", "getset", "txn"), key=keys, ttl=ttls)
    def atomic_operations_in_session(self, key: str, ttl: float | None) -> None:
        session = self.callers()[1]
        for kind, value in (("getset", b"1"), ("append", b"0"), ("incr", None), ("touch", None)):
            self.run_alone(Operation(kind, key, value, ttl=ttl), session)
            self.settle()
        self.run_transaction([Operation("get", key)], session)

    @step(
        fields=drawn("incr", "append", without=("condition", "fence", "min", "max")),
        guard=st.sampled_from([{}, {}, {}, {"min": 0}, {"condition": "exists"}]),
        level=st.sampled_from(["weak", "eventual"]),
    )
    def weak_change(self, fields: dict[str, Any], guard: dict[str, Any], level: str) -> None:
        operation = self.resolve(fields if "min" in guard and fields["kind"] == "append" else fields | guard)
        for caller in self.callers():
            before, method = self._stored_version(operation.key), getattr(caller, operation.kind)
            expected = self.predict(lambda: self.model.transact([operation], level)[0])
            self.compare(operation.kind, expected, self.call(method, **arguments(operation), consistency=level))
            if not isinstance(expected, Refused):
                self.succeed(caller.get, operation.key, consistency="weak")  # A session must not record an estimate.
                self._wait_for_delivery(operation.key, before)
                self.settle()

    @step(key=keys, kind=st.sampled_from(["incr", "append"]), then=drawn("get", "put", "getset"), level=levels)
    def session_after_weak_change(self, key: str, kind: str, then: dict[str, Any], level: str) -> None:
        """The next call of a session comes after its change, although the change waits and another client continues."""
        session, operation = self.callers()[1], Operation(kind, key, b"1" if kind == "append" else None)
        expected = self.predict(lambda: self.model.transact([operation], "weak")[0])
        self.compare(kind, expected, self.call(getattr(session, kind), **arguments(operation), consistency="weak"))
        continued = self.succeed(self.store.connect(rotation=1).session, session.header)
        self.run_alone(
            self.resolve(then | {"key": key, "condition": None}), continued, None if then["kind"] == "getset" else level
        )
        self.settle(0.5)

    @step(key=keys, level=levels, as_text=st.booleans())
    def read_at_least_weak_append(self, key: str, level: str, as_text: bool) -> None:
        operation = Operation("append", key, b"1")
        expected = self.predict(lambda: self.model.transact([operation], "weak")[0])
        self.compare("append", expected, written := self.call(self.client.append, key, b"1", consistency="weak"))
        if not isinstance(expected, Refused):
            options = {"at_least": written.version if as_text else written} | self.level_options(level, "r")
            described = self.model.described(self.model.current(key))
            self.check(lambda: described, self.store.connect(rotation=1).get, key, **options)

    def _stored_version(self, key: str) -> str | None:
        return getattr(self.succeed(self.client.get, key, consistency="strong"), "version", None)

    def _wait_for_delivery(self, key: str, version_before: str | None) -> None:
        """A node applies a weak change a little later, and a file or etcd applies it at once."""
        end_s = self.environment.now() + (DELIVERY_S if self.store.is_cluster else 0)
        while self._stored_version(key) == version_before:
            require(self.environment.now() < end_s, "a weak change was not delivered", key)
            self.environment.sleep(0.02)

    @step(key=keys, ttl=ttls)
    def create(self, key: str, ttl: float | None) -> None:
        self.run_alone(Operation("put", key, b"1", ttl=ttl, condition="create"))

    @step(*both("exists", "get_json"), key=keys, level=levels)
    def read(self, key: str, level: str) -> None:
        current, options = self.model.current(key), self.level_options(level, "r")
        for caller in self.callers():
            self.check(lambda: current is not None, caller.exists, key, **options)
            if current is None or (current.value.isdigit() and not current.value.startswith(b"0")):
                self.check(lambda: current and json.loads(current.value), caller.get_json, key, **options)
        if current:
            described = self.model.described(current)
            self.check(lambda: described, self.client.get, key, at_least=current.version.text, **options)
            self.check(lambda: None, self.client.get, key, newer_than=current.version.text, **options)

    @step(*both("put_json", "get_and_touch"), key=keys, ttl=st.sampled_from([3.0, 100.0]))
    def put_json_and_touch(self, key: str, ttl: float) -> None:
        def get_and_touch() -> Any:
            touch = [Operation("touch", key, ttl=ttl), Operation("get", key)]
            return self.model.current(key) and self.model.transact(touch)[1]

        put = Operation("put", key, b"7", "application/json")
        for caller in self.callers():
            self.check(get_and_touch, caller.get_and_touch, key, ttl)
            self.settle()
            self.check(lambda: self.model.transact([put])[0], caller.put_json, key, 7)
            self.settle()

    @step(*both("compare_and_set"), key=keys, expected=st.sampled_from([None, b"1", b"99"]), deletes=st.booleans())
    def compare_and_set(self, key: str, expected: bytes | None, deletes: bool) -> None:
        value = None if deletes and expected else b"1"
        write = Operation("put" if value else "delete", key, value, condition=expected or "create")

        def predict() -> Any:
            try:
                return self.model.transact([write])[0]
            except Refused as refused:
                raise Refused(*(name.replace("ValueMismatch", "VersionMismatch") for name in refused.args)) from None

        for caller in self.callers():
            self.check(predict, caller.compare_and_set, key, expected, value)
            self.settle()

    @step(*both("update"), key=keys, ttl=ttls, keep_ttl=st.booleans(), keep_content_type=st.booleans())
    def update(self, key: str, ttl: float | None, keep_ttl: bool, keep_content_type: bool) -> None:
        def predict() -> Any:
            old = self.model.current(key)
            content_type = old.content_type if old and keep_content_type else None
            put = Operation("put", key, (old.value if old else b"") + b"1", content_type, ttl, keep_ttl)
            return self.model.transact([put])[0]

        options = {"ttl": ttl, "keep_ttl": keep_ttl, "keep_content_type": keep_content_type}
        for caller in self.callers():
            self.check(predict, caller.update, key, lambda old: (old.value if old else b"") + b"1", **options)
            self.settle()

    # -- idempotency keys ------------------------------------------------------------------------------------------

    @step(fields=drawn("put", "delete", "incr", "append", "getset"))
    def write_with_idempotency_key(self, fields: dict[str, Any]) -> None:
        self._write_once(self.resolve(fields), f"request-{len(self.steps)}", as_transaction=False)

    @step(when=lambda self: self.model.remembered, number=picks, as_transaction=st.booleans(), differs=st.booleans())
    def retry(self, number: int, as_transaction: bool, differs: bool) -> None:
        if remembered := self.model.remembered_calls():
            idempotency_key, (operation,) = pick(remembered.items(), number)
            self._write_once(
                Operation("touch", operation.key) if differs else operation, idempotency_key, as_transaction
            )

    def _write_once(self, operation: Operation, idempotency_key: str, as_transaction: bool) -> None:
        def predict() -> Any:
            return self.model.transact_once([operation], idempotency_key)

        if as_transaction:
            self.check(predict, self.client.txn, [for_client(operation)], idempotency_key=idempotency_key)
        else:
            method = getattr(self.client, operation.kind)
            self.check(lambda: predict()[0], method, **arguments(operation), idempotency_key=idempotency_key)

    # -- many keys -------------------------------------------------------------------------------------------------

    @step(
        "Client.batch",
        drawn_fields=st.lists(
            drawn("get", "put", "delete", "incr", "append", without=("keep_ttl",)), min_size=1, max_size=4
        ),
        level=levels,
    )
    def batch(self, drawn_fields: list[dict[str, Any]], level: str) -> None:
        batch = [self.resolve(fields) for fields in drawn_fields]
        for index, operation in enumerate(batch):  # An earlier operation may fail and still leave its fencing token.
            if any(earlier.fence and earlier.key == operation.key for earlier in batch[:index]):
                batch[index] = replace(operation, fence=None)
        if level != "strong":  # A weak read need not see a weak write that has only just been acknowledged.
            batch = [*{each.key: replace(each, condition=None, fence=None) for each in batch}.values()]
        if level != "strong" and self.store.weak_quorum:  # A weak increment or append cannot have such a `w`.
            batch = [each for each in batch if each.kind not in ("incr", "append")] or [Operation("get", KEYS[0])]
        changed = [each.key for each in batch if level != "strong" and each.kind in ("incr", "append")]
        before = {key: self._stored_version(key) for key in changed}
        options = self.level_options(level, "r") | self.level_options(level, "w")
        results = self.check(
            lambda: self.model.batch(batch, level), self.client.batch, [*map(for_client, batch)], **options
        )
        for operation, result in zip(batch, results, strict=True):
            if operation.key in before and not isinstance(result, Exception):
                self._wait_for_delivery(operation.key, before[operation.key])

    @step("Client.put_many", "Client.get_many", chosen=st.lists(keys, min_size=1, unique=True), ttl=ttls)
    def put_and_get_many(self, chosen: list[str], ttl: float | None) -> None:
        self.model.batch([Operation("put", key, b"1", ttl=ttl) for key in chosen])
        self.succeed(self.client.put_many, dict.fromkeys(chosen, b"1"), ttl=ttl)
        found = self.succeed(self.client.get_many, KEYS)
        require([*found] == self.model.live_keys(), "get_many has wrong keys", found)
        self.compare("get_many", [self.model.described(self.model.current(key)) for key in found], [*found.values()])

    @step(
        "Client.list",
        "Client.pages",
        "Client.count",
        prefix=prefixes,
        options=listing_options,
        level=st.one_of(levels, st.just("snapshot")),
    )
    def list_keys(self, prefix: str, options: dict[str, Any], level: str) -> None:
        how = {"snapshot": True} if level == "snapshot" else self.level_options(level, "r")
        self.check(lambda: len(self.model.live_keys(prefix)), self.client.count, prefix, **how)
        self.check(lambda: self.model.listing(prefix, **options), self.client.list, prefix, **options, **how)
        pages, entries = self.succeed(self.client.pages, prefix, **options, **how), []
        while not pages.is_over:
            entries += self.succeed(pages.next_page)
        self.compare("pages", self.model.listing(prefix, **options), entries)
