"""The rules for the remaining calls on single keys, for consistency levels and for batches."""

import asyncio
import json
from dataclasses import replace
from math import inf
from typing import Any
from unittest.mock import patch

import kvstore
from kvstore.server.http.handlers.multi_key import batch_results
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused, require_allowed
from tests.specification.rules.operations import CLASSES, arguments, draw_comparison, for_client
from tests.specification.rules.writes import WriteRules
from tests.specification.world import KEYS, SHORT_TTL_S


def both(*methods: str) -> list[str]:
    return [f"{owner}.{method}" for owner in ("Client", "Session") for method in methods]


class KeyRules(WriteRules):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._session: Any = None

    def disconnect(self) -> None:
        self._session = None
        super().disconnect()

    def session(self, client: Any = None) -> Any:
        """Return a session that continues the previous one."""
        self._session = self.succeed((client or self.client).session, self._session and self._session.header)
        return self._session

    def client_or_session(self) -> Any:
        return self.session() if self.dice.chance(0.4) else self.client

    @step(*both("get", "put", "delete"), "Client.session", weight=5)
    def operation_at_a_level(self) -> None:
        operation = self.dice.one_of(self.operation, self.plain_operation)("get", "get", "put", "delete")
        self.run_alone(operation, self.client_or_session(), self.dice.level())

    @step("Client.get", "Client.put", when=lambda self: not self.store.weak_quorum, weight=2)
    def operation_at_the_clients_level(self) -> None:
        """The default level of a client or a session applies to plain reads and writes, and weakens nothing else."""
        default, is_session = self.dice.one_of("weak", "eventual"), self.dice.chance(0.4)
        of_client, of_session = self.dice.one_of((None, default), (default, None), ("strong", default))
        client = self.new_client(consistency=of_client if is_session else default)
        caller = self.succeed(client.session, consistency=of_session) if is_session else client
        for kind in self.dice.sample([*CLASSES], 4):
            form = self.dice.one_of("alone", "alone", "txn", "batch" if not is_session else "alone")
            self._run_at_default_level(caller, self.plain_operation(kind), form, default)
            self.settle()
        self.succeed(client.close)

    def _run_at_default_level(self, caller: Any, operation: Operation, form: str, default: str) -> None:
        level = default if operation.kind in ("get", "put", "delete") and form != "txn" else "strong"
        if form == "txn":
            results = self.check(lambda: self.model.transact([operation]), caller.txn, [for_client(operation)])
        elif form == "batch" and operation.kind not in ("touch", "getset"):
            results = self.check(lambda: self.model.batch([operation], level), caller.batch, [for_client(operation)])
        elif operation.kind == "touch":
            results = [self.run_alone(operation, caller)]
        else:
            method = getattr(caller, operation.kind)
            results = [self.check(lambda: self.model.transact([operation], level)[0], method, **arguments(operation))]
        has_receipt = isinstance(results, list) and isinstance(results[0], kvstore.Value | kvstore.Written)
        if has_receipt and self.store.is_cluster:
            self.compare("receipt.level", level, results[0].receipt.level)

    @step("Client.get", "Client.put", when=lambda self: self.store.is_cluster)
    def operation_on_all_replicas(self) -> None:
        operation, level = self.plain_operation("get", "put"), self.dice.level()
        options = {"consistency": level, "w" if operation.writes else "r": self.dice.one_of("all", self.store.replicas)}
        method = getattr(self.client, operation.kind)
        result = self.check(
            lambda: self.model.transact([operation], level)[0], method, **arguments(operation), **options
        )
        if result is not None and not isinstance(result, Exception):
            self.compare("receipt", dict.fromkeys(("needed", "acks"), self.store.replicas), result.receipt)

    @step(*(f"Session.{method}" for method in ("incr", "append", "touch", "getset", "txn")), weight=2)
    def atomic_operation_in_session(self) -> None:
        if self.dice.chance(0.2):
            self.run_transaction(self.draw_transaction(), self.session())
        else:
            self.run_alone(self.operation("incr", "append", "touch", "getset"), self.session())

    @step("Client.txn", "Client.batch", weight=2)
    def each_operation_in_each_form(self) -> None:
        """With only one operation in a call, nothing else can be the reason for a refusal or hide a wrong result."""
        for kind in self.dice.sample([*CLASSES, "compare"], 5):
            key, form = self.key(), self.dice.one_of("alone", "txn", "txn", "batch")
            operation = (
                draw_comparison(self.dice, self.model, key) if kind == "compare" else self.operation(kind, key=key)
            )
            if form == "batch" and kind in ("get", "put", "delete", "incr", "append"):
                batch = [replace(operation, keep_ttl=False)]
                self.check(lambda: self.model.batch(batch), self.client.batch, [for_client(*batch)])  # noqa: B023
            elif form == "alone" and kind != "compare":
                self.run_alone(operation)
            else:
                self.run_transaction([operation])
            self.settle()

    @step("Client.put")
    def create(self) -> None:
        self.run_alone(replace(self.plain_operation("put"), condition="create"))

    def read(self, key: str) -> Any:
        require_allowed(self.model.may("read", key))
        return self.model.current(key)

    @step(*both("exists", "get_json"), weight=2)
    def other_reads(self) -> None:
        key, caller, options = self.key(), self.client_or_session(), self.level_options(self.dice.level(), "r")
        value = getattr(self.model.current(key), "value", b"0")
        if self.dice.chance(0.5) and value.isdigit() and value == b"%d" % int(value):
            self.check(lambda: self.read(key) and json.loads(value), caller.get_json, key, **options)
        else:
            self.check(lambda: self.read(key) is not None, caller.exists, key, **options)

    @step("Client.get", weight=2)
    def read_with_a_version(self) -> None:
        """`at_least` accepts the current version and older ones, and `newer_than` only older ones."""
        key, options = self.key(), self.level_options(self.dice.level(), "r")
        if not ((current := self.model.current(key)) and current.version.text):
            return
        known = self.dice.recent(each for each in self.model.versions[key][: current.version.number + 1] if each.text)
        name = self.dice.one_of("at_least", "newer_than")

        def predict() -> Any:
            described = self.model.described(self.read(key))
            return None if name == "newer_than" and known is current.version else described

        self.check(predict, self.client_or_session().get, key, **{name: known.text}, **options)

    @step("Client.get")
    def read_a_lost_version(self) -> None:
        """No level returns an older version than the caller demands, even if its session would accept that."""
        key, caller, options = self.key(), self.client_or_session(), self.level_options(self.dice.level(), "r")
        if not isinstance(found := self.run_alone(Operation("get", key), caller), kvstore.Value):
            return
        later = f"{int(found.version, 16) + 1:0{len(found.version)}x}"
        self.compare("get", Refused("VersionLost"), self.call(caller.get, key, at_least=later, **options))

    @step(*both("put_json"))
    def put_json(self) -> None:
        data, put = self.dice.one_of(7, None, ["é"]), self.operation("put")
        put = replace(put, value=json.dumps(data, ensure_ascii=False).encode(), content_type="application/json")
        options = {
            name: value for name, value in arguments(put).items() if name not in ("key", "value", "content_type")
        }
        self.check(lambda: self.model.transact([put])[0], self.client_or_session().put_json, put.key, data, **options)

    @step(*both("get_and_touch"))
    def get_and_touch(self) -> None:
        key, ttl = self.key(), self.dice.one_of(None, SHORT_TTL_S, 100.0)

        def predict() -> Any:
            require_allowed(self.model.may("write", key))
            if self.model.current(key) is None:
                return None
            self.model.transact([Operation("touch", key, ttl=ttl)])
            return self.model.described(self.read(key))

        self.check(predict, self.client_or_session().get_and_touch, key, ttl)

    @step(*both("compare_and_set"), weight=2)
    def compare_and_set(self) -> None:
        key = self.key()
        last = getattr(self.model.state.values.get(key), "value", None)
        expected = self.dice.one_of(last, last, None, b"", b"1")
        value = None if expected is not None and self.dice.chance(0.3) else self.dice.value()
        condition = "create" if expected is None else expected
        ttl = self.dice.ttl() if value is not None else None
        content_type = self.dice.content_type() if value is not None else None
        write = Operation("delete" if value is None else "put", key, value, content_type, ttl, condition=condition)

        def predict() -> Any:
            current = expected is not None and self.read(key)
            if expected is not None and getattr(current, "value", None) != expected:
                raise Refused("VersionMismatch", *([] if self.model.may("write", key) else ["NotAllowed"]))
            return self.model.transact([write])[0]

        self.check(
            predict, self.client_or_session().compare_and_set, key, expected, value, ttl=ttl, content_type=content_type
        )

    @step(*both("update"), weight=2)
    def update(self) -> None:
        """The function may decline, or may lose a race against another writer and run again."""
        key, declines, calls = self.key(), self.dice.chance(0.15), []
        options = {"ttl": self.dice.ttl(), "keep_ttl": self.dice.chance(0.5)}
        keeps_type, content_type = self.dice.chance(0.5), self.dice.content_type()
        is_raced = self.caller.is_sync and self.model.state.size_limit(key) == inf and self.dice.chance(0.4)

        def change(old: Any) -> bytes | None:
            calls.append(self.model.current(key))
            self.compare("the value that update() read", calls[-1] and self.model.described(calls[-1]), old)
            if is_raced and len(calls) == 1:
                with self.as_root() as client:
                    self.run_alone(Operation("put", key, b"0", "text/css"), client)
                    self.settle()
            return None if declines else (old.value if old else b"") + b"1"

        def predict() -> Any:
            old = self.read(key)
            new_type = old.content_type if old and keeps_type else content_type
            put = Operation("put", key, (old.value if old else b"") + b"1", new_type, **options)
            return None if declines else self.model.transact([put])[0]

        types = {"keep_content_type": keeps_type, "content_type": content_type}
        result = self.call(self.client_or_session().update, key, change, **types, **options)
        self.compare("update", self.predict(predict), result)

    @step(when=lambda self: all(self.model.state.size_limit(key) > 2 for key in KEYS))
    def concurrent_writes(self) -> None:
        """All calls write one key, whose versions reveal the order in which they took effect."""
        shared, client = self.key(), self.new_client(is_sync=False)
        kind = self.dice.one_of("put", "append")

        async def run(steps: list[Operation], delay_s: float) -> tuple[Any, list[Operation]]:
            await asyncio.sleep(delay_s)
            if len(steps) > 1:
                return await client.txn([*map(for_client, steps)]), steps
            return [await getattr(client, steps[0].kind)(**arguments(steps[0]))], steps

        async def run_all() -> list[Any]:
            return await asyncio.gather(*(run(steps, self.dice.one_of(0, 0.001, 0.003)) for steps in calls))

        calls = []
        for number in range(self.dice.randint(2, 4)):
            is_bounded = self.model.state.size_limit(shared) < inf
            first = Operation("append" if kind == "append" and not is_bounded else "put", shared, b"%d" % number)
            others = self.dice.some({self.key()} - {shared}, 0, 1)
            calls.append([first, *(Operation("put", key, b"%d" % number) for key in others)])
        if all(self.model.may("write", each.key) for steps in calls for each in steps):
            for results, steps in sorted(self.environment.run(run_all()), key=lambda done: done[0][0].version):
                self.compare("a concurrent write", self.model.transact(steps), results)
        self.succeed(client.close)

    # -- batches ---------------------------------------------------------------------------------------------------

    def draw_batch(self, *kinds: str) -> list[Operation]:
        keys = [self.key() for _ in range(3)]
        draw = self.dice.one_of(self.operation, self.plain_operation)
        batch = [draw(*kinds, key=self.dice.choice(keys)) for _ in range(self.dice.randint(1, 5))]
        for index, operation in enumerate(batch):  # An earlier operation may fail and still leave its fencing token.
            follows_fence = any(earlier.fence and earlier.key == operation.key for earlier in batch[:index])
            batch[index] = replace(operation, keep_ttl=False, fence=None if follows_fence else operation.fence)
        return batch

    @step("Client.batch", weight=3)
    def batch(self) -> None:
        level = self.dice.level()
        changes = ("incr", "append") if level == "strong" else ()
        batch = self.draw_batch("get", "put", "put", "delete", *changes)
        if level != "strong":  # A weak read need not see a weak write that has only just been acknowledged.
            batch = [*{each.key: each for each in batch}.values()]
        options = self.level_options(level, "r") | self.level_options(level, "w")
        self.check(lambda: self.model.batch(batch, level), self.client.batch, [*map(for_client, batch)], **options)

    @step("Client.get_many", weight=1.5)
    def get_many(self) -> None:
        """The values may need several responses."""
        keys = self.dice.choices(KEYS, k=self.dice.randint(1, 12))
        wanted = self.predict(lambda: [key for key in dict.fromkeys(keys) if self.read(key)])
        largest = max((len(self.model.current(key).value) for key in {*self.model.live_keys()} & {*keys}), default=0)
        with patch.object(batch_results, "RESPONSE_BYTES_MAX", largest * self.dice.one_of(1, 1, len(keys))):
            found = self.call(self.client.get_many, keys, **self.level_options(self.dice.level(), "r"))
        self.compare("get_many", wanted, found if isinstance(found, Exception) else [*found])
        if not isinstance(found, Exception):
            self.compare("get_many", [self.model.described(self.read(key)) for key in found], [*found.values()])
