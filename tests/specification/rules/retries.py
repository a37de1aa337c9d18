"""The rules for idempotency keys, and for the retries of the client."""

from dataclasses import replace
from typing import Any, NamedTuple

import kvstore
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.rules.keys import KeyRules
from tests.specification.rules.operations import FIELDS, arguments, for_client


class Request(NamedTuple):
    kind: str
    """The name of the method. A single write counts as a transaction that contains only that write."""
    content: Any


class RetryRules(KeyRules):
    @step("Client.txn", "Client.batch", "Client.delete_prefix", weight=2)
    def call_with_idempotency_key(self) -> None:
        transaction = [replace(each, fence=None) for each in self.draw_transaction()]
        single = replace(self.operation("put", "delete", "incr", "incr", "append", "getset"), fence=None)
        batch = [replace(each, fence=None) for each in self.draw_batch("put", "delete", "incr", "append")]
        request = self.dice.one_of(
            Request("txn", [single]),
            Request("txn", [single]),
            Request("txn", [*transaction, single]),
            Request("txn", [Operation("compare", single.key, condition=self.dice.value()), single]),
            Request("batch", batch),
            Request("delete_prefix", self.dice.one_of("a/b/", "ç")),
        )
        self._call_once(f"request-{self.dice.getrandbits(32)}", request)

    @step("Client.txn", when=lambda self: self.model.first_calls, weight=3)
    def retry(self) -> None:
        """Repeat a call, perhaps with another token, and then with each difference that makes it another call."""
        if not (calls := self.model.repeatable_calls()):
            return
        idempotency_key, request = self.dice.recent(calls)
        self._call_once(idempotency_key, request)
        if request.kind != "delete_prefix" and self.dice.chance(0.5):
            steps = request.content
            changes = [(index, changed) for index, each in enumerate(steps) for changed in _variations(each)]
            for index, changed in self.dice.some(changes, 8, 8):
                self.settle()
                if (idempotency_key, request) in self.model.repeatable_calls():
                    self._call_once(
                        idempotency_key, request._replace(content=[*steps[:index], changed, *steps[index + 1 :]])
                    )

    @step("Client.erase_history", when=lambda self: self.store.has_history, weight=0.3, has_caller=False)
    def erase_result_of_a_call(self) -> None:
        """A retry does not return an erased value, whether or not the key has a policy."""
        key, options = self.key(), {"idempotency_key": f"request-{self.dice.getrandbits(32)}"}
        with self.as_root():
            self.run_alone(Operation("put", key, b"7"))
            self.settle()
            replacement = Operation("getset", key, b"1")
            old = self.check(lambda: self.model.transact([replacement])[0], self.client.getset, key, b"1", **options)
            self.settle()
            self.check(lambda: self.model.erase_history(key), self.client.erase_history, key)
            if isinstance(old, kvstore.Value):
                retried = self.call(self.client.getset, key, b"1", **options)
                self.compare("the retry", Refused("OutcomeUnknown"), retried)

    @step("Client.incr", "Client.append")
    def repeat_a_weak_change(self) -> None:
        change = self.plain_operation("incr", "append")
        if self._may_be_weak(change) and self.model.may_run(change):
            name, request = f"request-{self.dice.getrandbits(32)}", Request("txn", [change])
            expected = self.predict(lambda: self.model.once(name, request, lambda: self.model.transact([change]))[0])
            method, options = getattr(self.client, change.kind), {"idempotency_key": name, "consistency": "weak"}
            for _ in range(2):
                self.compare(change.kind, expected, self.call(method, **arguments(change), **options))

    @step(when=lambda self: self.can_lose_responses, weight=3, has_caller=False)
    def lose_response_to_a_write(self) -> None:
        """The client retries by itself, and the write is applied once."""
        self.run_with_lost_response(
            *("put", "delete", "atomic_operation", "atomic_operation", "transaction", "create", "compare_and_set"),
            *("update", "put_many", "delete_prefix", "call_with_idempotency_key", "get_and_touch"),
        )

    def _may_be_weak(self, operation: Operation) -> bool:
        is_plain = replace(operation, condition=None, min=None, max=None, keep_ttl=False) == operation
        return is_plain and operation.kind != "getset" and not self.model.state.history_policy(operation.key)

    def _call_once(self, idempotency_key: str, request: Request) -> None:
        model, client, (kind, content) = self.model, self.client, request
        run = {"txn": model.transact, "batch": model.batch, "delete_prefix": model.delete_prefix}[kind]
        options = {"idempotency_key": idempotency_key}

        def predict() -> Any:
            if kind == "txn" and not all(model.may_run(each) for each in content):
                return run(content)
            return model.once(idempotency_key, request, lambda: run(content))

        if kind == "delete_prefix":
            self.check(predict, client.delete_prefix, content, **options)
        elif kind == "batch":
            self.check(predict, client.batch, [*map(for_client, content)], **options)
        elif len(content) == 1 and self.dice.chance(0.7):
            operation: Operation = content[0]
            if self._may_be_weak(operation):  # The idempotency key makes the call strong.
                options |= self.dice.options(consistency=(None, "weak", "eventual"))
            self.check(lambda: predict()[0], getattr(client, operation.kind), **arguments(operation), **options)
        else:
            changes = [for_client(each) for each in content if each.kind != "compare"]
            comparisons = [for_client(each) for each in content if each.kind == "compare"]
            self.check(predict, client.txn, changes, comparisons, **options)


def _variations(operation: Operation) -> list[Operation]:
    """Return the operations that differ from this one in one argument."""
    if operation.kind == "compare":
        return [replace(operation, condition=b"other")]
    others = {"key": "a0" if operation.key == "a" else "a", "condition": None if operation.condition else "exists"}
    if operation.kind == "get":
        return [replace(operation, key=key) for key in (others["key"], "a/2" if operation.key == "a/1" else "a/1")]
    others |= {"value": b"0" if operation.value else b"1", "content_type": "text/css", "ttl": 50.0}
    others |= {"by": 7, "min": -(10**6), "max": 10**6}
    names = {"key", "condition", *FIELDS[operation.kind]}
    return [replace(operation, **{name: value}) for name, value in others.items() if name in names]
