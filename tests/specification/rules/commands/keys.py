"""The rules for the commands on single keys, and for `kvstore txn`."""

import json
from dataclasses import replace
from typing import Any

from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.rules.commands.base import CommandClient, flags, found
from tests.specification.rules.documents import expressible, result_fields, settings, transaction_json

VERSION_OPTIONS = ("at_least", "newer_than")


class KeyCommandRules(CommandClient):
    def _command_line(self, operation: Operation) -> tuple[list[str], dict[str, Any]]:
        """Return the arguments of an operation's command, and its standard input and environment variables."""
        fields, inputs, value = settings(self.dice, operation), {}, operation.value
        if operation.ttl and self.dice.chance(0.5):
            fields["ttl"] = self.dice.one_of(f"{operation.ttl:g}", f"{operation.ttl - 1:g}s1000ms")
        if operation.fence and self.dice.chance(0.3):  # As under `kvstore lock run`.
            inputs |= {"KVSTORE_LOCK": operation.fence[0], "KVSTORE_FENCE": str(operation.fence[1])}
            del fields["fence"]
        arguments = [*flags(**fields), operation.key]
        if value is None:
            return arguments, inputs
        source = self.dice.one_of("stdin", "@", "--file", *["argument"] * 3 * value.isascii())
        if source == "argument":
            return [*arguments, value.decode()], inputs
        if source == "stdin":
            return [*arguments, "-"], inputs | {"stdin": value}
        has_option = source == "--file" and operation.kind == "put"
        return [*arguments, f"{'--file=' if has_option else '@'}{self.file_with(value)}"], inputs

    def _draw(self, *kinds: str) -> Operation:
        return expressible(self.dice.one_of(self.operation, self.operation, self.plain_operation)(*kinds))

    @step(weight=7)
    def put_or_delete_command(self) -> None:
        operation, level = self._draw("put", "put", "put", "delete"), self.dice.one_of("strong", self.dice.level())
        arguments, inputs = self._command_line(operation)
        if level != "strong" and self.dice.chance(0.3):
            inputs["KVSTORE_CONSISTENCY"] = level
        elif level != "strong":
            arguments += flags(consistency=level)
        receipt = {"consistency": level, "replicas": self.store.replicas} if self.store.is_cluster else {}
        expected = self.predict(lambda: self.model.transact([operation], level)[0] | receipt)
        self.check_command(expected, operation.kind, *arguments, **inputs)

    @step(weight=9)
    def atomic_command(self) -> None:
        operation = self._draw("incr", "incr", "append", "touch", "getset")
        kind, (arguments, inputs) = operation.kind, self._command_line(operation)
        if kind in ("incr", "append") and self.dice.chance(0.3):
            inputs["KVSTORE_CONSISTENCY"] = "weak"  # These commands ignore it.
        expected = self.predict(lambda: _printed(operation, self.model.transact([operation])[0]))
        if isinstance(expected, Refused) or kind in ("append", "touch") or self.dice.chance(0.5):
            if self.dice.chance(0.25) and not isinstance(expected, Refused):  # The repetition changes nothing.
                arguments += flags(idempotency_key=f"request-{self.dice.getrandbits(32)}")
                self.check_command(expected, kind, *arguments, **inputs)
            self.check_command(expected, kind, *arguments, **inputs)
        elif kind == "incr":
            self.check_raw_output(b"%d\n" % expected["value"], kind, *arguments, **inputs)
        else:
            self.check_raw_output(expected["old"]["value"] if expected["old"] else b"", kind, *arguments, **inputs)

    @step(weight=5)
    def get_command(self) -> None:
        operation = self._draw("get")
        arguments, inputs = self._command_line(operation)
        expected = self.predict(lambda: found(self.model.transact([operation])[0]))
        if not operation.fence:
            arguments += self.read_flags()
        if not isinstance(expected, Refused) and not operation.fence and self.dice.chance(0.5):
            versions = self.model.versions[operation.key][: expected["version"].number + 1]
            known, name = self.dice.recent(each for each in versions if each.text), self.dice.choice(VERSION_OPTIONS)
            arguments += flags(**{name: known.text})
            if name == "newer_than" and known is expected["version"]:
                expected = Refused("ConditionFailed")
        form = self.dice.one_of("json", "raw", "file")
        if isinstance(expected, Refused):
            self.check_raw_output(expected, "get", *arguments, **inputs)
        elif form == "json":
            self.check_command(expected | {"size": len(expected["value"])}, "get", *arguments, **inputs)
        elif form == "raw":
            self.check_raw_output(expected["value"], "get", *arguments, **inputs)
        else:
            path = self.file_with(b"the earlier contents")
            self.check_raw_output(b"", "get", *arguments, f"--file={path}", **inputs)
            self.compare("the file of `kvstore get`", expected["value"], path.read_bytes())

    @step(weight=1.5)
    def exists_command(self) -> None:
        key = self.key()
        exists = self.model.current(key) is not None
        if not self.model.may("read", key):
            self.check_command(Refused("NotAllowed"), "exists", key)
            return
        result = self.command("exists", key, *self.read_flags(), code=0 if exists else 3)
        self.compare("`kvstore exists`", {"key": key, "exists": exists}, result.json)

    @step(weight=5)
    def txn_command(self) -> None:
        steps = [*map(expressible, self.draw_transaction())]
        first = next(index for index, each in enumerate(steps) if each.kind != "compare")
        if self.dice.chance(0.1):  # A fencing token that no lock has issued makes the transaction fail.
            steps[first] = replace(steps[first], fence=("a/lock", 10**15))
        document = transaction_json(self.dice, steps)
        changes, arguments = [each for each in steps if each.kind != "compare"], []
        for fields, operation in zip(document["operations"], changes, strict=True):
            if operation.ttl and self.dice.chance(0.4):
                fields["ttl"] = operation.ttl
        if (fence := changes[0].fence) and not any(self.model.may_be_fenced(each.key, *fence) for each in changes):
            arguments = flags(fence=settings(self.dice, changes[0])["fence"])  # It is the default of all operations.
            del document["operations"][0]["fence"]
            steps = [each if each.kind == "compare" else replace(each, fence=each.fence or fence) for each in steps]
        text = json.dumps(document if document["compare"] or self.dice.chance(0.5) else document["operations"]).encode()
        expected = self.predict(
            lambda: {"results": [*map(_printed, changes, self.model.transact(steps), strict=False)]}
        )
        if isinstance(expected, Refused):  # In a transaction, a touch of a missing key is a failed condition.
            expected = Refused(*(error.replace("NotFound", "ConditionFailed") for error in expected.args))
        if self.dice.chance(0.5):
            self.check_command(expected, "txn", *arguments, stdin=text)
        else:
            self.check_command(expected, "txn", *arguments, self.file_with(text))


def _printed(operation: Operation, result: Any) -> dict[str, Any]:
    return result_fields(operation, result) | ({"expires_in": operation.ttl} if operation.kind == "touch" else {})
