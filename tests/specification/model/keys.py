"""Reads, writes and transactions. Every call on a single key is a transaction with one operation.

A result is a plain value, or a dict of the attributes that the client's result must have.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Any

from tests.specification.model.state import BYTES, Change, Commit, Refused, Registration, Timeline, Version

IDEMPOTENCY_S = 600
FAILED_CONDITIONS = {"VersionMismatch", "ValueMismatch", "Exists", "NotFound", "NotANumber", "OutOfRange"}
PERMISSIONS = {
    **dict.fromkeys(("get", "compare"), ("read",)),
    **dict.fromkeys(("put", "delete", "append", "touch"), ("write",)),
    **dict.fromkeys(("incr", "getset"), ("read", "write")),
}


@dataclass(frozen=True)
class Operation:
    kind: str
    """A key of PERMISSIONS."""
    key: str
    value: bytes | None = None
    content_type: str | None = None
    ttl: float | None = None
    keep_ttl: bool = False
    by: int = 1
    min: int | None = None
    max: int | None = None
    condition: Version | bytes | str | None = None
    """The version or the value that the key must have, or "exists", "absent" or "create"."""
    fence: tuple[str, int] | None = None
    """The name of a lock, and a fencing token."""
    owner: Registration | None = None

    @property
    def writes(self) -> bool:
        return "write" in PERMISSIONS[self.kind]


class Keys(Timeline):
    def __init__(self, now: float) -> None:
        super().__init__(now)
        self.granted_fences: set[tuple[str, int]] = set()
        self.highest_fences: dict[tuple[str, str], int] = {}
        """The highest fencing token of each key and lock. It outlasts the key's value."""
        self.doubtful_fences: set[tuple[str, str, int]] = set()
        """The fencing tokens of failed requests, which their keys may or may not remember."""
        self.remembered: dict[tuple[str | None, str], tuple[float, list[Operation], Any]] = {}
        """The time, the operations and the outcome of each access token's idempotency keys."""

    # -- transactions ----------------------------------------------------------------------------------------------

    def transact(self, operations: list[Operation], level: str = "strong") -> list[Any]:
        """Apply all operations or none. Each sees the effects of those before it.

        A weak increment or append has the effect of a strong one once it is delivered, but its version is an estimate.
        """
        commit = Commit(len(self.states), self.now)
        versions = {operation.key: self.new_version(operation.key) for operation in operations if operation.writes}
        changes: dict[str, Change] = {}
        fences = dict(self.highest_fences)
        results, errors = [], []
        for operation in operations:
            key = operation.key
            old = changes.get(key) or self.current(key)
            old = old if old and old.value is not None else None
            errors += self._request_errors(operation, level)
            errors += self._fence_errors(operation, fences)
            errors += _condition_errors(operation, old)
            if operation.writes:
                deletion = Change(versions[key], commit, None, token=self.caller, owner=operation.owner)
                try:
                    changes[key] = self._changed(operation, old, deletion)
                except Refused as refused:
                    errors += refused.args
                    continue
                if operation.kind != "touch" and len(changes[key].value or b"") > self.state.size_limit(key):
                    errors.append("TooLarge")
            if operation.kind != "compare":
                is_estimate = level != "strong" and operation.kind == "append"
                results.append({"key": key} if is_estimate else self._result(operation, old, changes.get(key)))
        if errors:
            self.doubtful_fences |= {(*name, number) for name, number in fences.items()}
            raise Refused(*errors)
        self.highest_fences = fences
        # Deleting a key that does not exist succeeds, but is no change.
        if changes := {key: new for key, new in changes.items() if new.value is not None or self.current(key)}:
            self.commit(changes)
        return results

    def commit(self, changes: dict[str, Change]) -> None:
        self.add_state(values=self.state.values | changes)

    def _request_errors(self, operation: Operation, level: str) -> list[str]:
        key, errors = operation.key, []
        if not all(self.may(permission, key) for permission in PERMISSIONS[operation.kind]):
            errors.append("NotAllowed")
        if operation.fence and not self.may("lock", operation.fence[0]):
            errors.append("NotAllowed")
        is_bounded = operation.min is not None or operation.max is not None
        if level != "strong" and (operation.fence or operation.condition or operation.keep_ttl or is_bounded):
            errors.append("NeedsStrong")
        if level != "strong" and operation.writes and self.state.history_policy(key):
            errors.append("BadRequest")
        return errors

    def _fence_errors(self, operation: Operation, highest: dict[tuple[str, str], int]) -> list[str]:
        if operation.fence is None:
            return []
        lock, number = operation.fence
        errors = [] if operation.fence in self.granted_fences else ["BadFence", "Fenced"]
        if number < highest.get((operation.key, lock), 0):
            return [*errors, "Fenced"]
        highest[operation.key, lock] = number
        return errors

    def may_be_fenced(self, key: str, lock: str, number: int) -> bool:
        """Return True if a failed request leaves it open whether the key accepts this fencing token."""
        doubtful = [higher for *name, higher in self.doubtful_fences if name == [key, lock]]
        return self.highest_fences.get((key, lock), 0) <= number < max(doubtful, default=0)

    def _changed(self, operation: Operation, old: Change | None, new: Change) -> Change:
        """Return the key's state after a write. `new` has the version of the write, and no value yet."""
        expires_at = self.now + operation.ttl if operation.ttl else None
        content_type = operation.content_type or BYTES
        match operation.kind:
            case "delete":
                return new
            case "touch":
                if old is None:
                    raise Refused("NotFound")
                return replace(new, value=old.value, content_type=old.content_type, expires_at=expires_at)
            case "put" | "getset":
                value = operation.value
                expires_at = old.expires_at if old and operation.keep_ttl else expires_at
            case "append":
                value = (old.value if old else b"") + operation.value
            case _:
                value, content_type = _incremented(operation, old), "text/plain; charset=utf-8"
        if old and operation.kind in ("append", "incr"):
            content_type, expires_at = old.content_type, old.expires_at
        return replace(new, value=value, content_type=content_type, expires_at=expires_at)

    def _result(self, operation: Operation, old: Change | None, new: Change | None) -> Any:
        match operation.kind:
            case "get" | "getset":
                return old and self.described(old)
            case "incr":
                return int(new.value)
            case "touch":
                return True
            case "delete" if old is None:
                return {"key": operation.key}
            case _:
                return {"key": operation.key, "version": new.version}

    def described(self, change: Change) -> dict[str, Any]:
        return {
            "key": change.version.key,
            "value": change.value,
            "content_type": change.content_type,
            "version": change.version,
            "expires_in": change.expires_at and change.expires_at - self.now,
        }

    # -- idempotency keys ------------------------------------------------------------------------------------------

    def transact_once(self, operations: list[Operation], idempotency_key: str) -> list[Any]:
        """Run a strong transaction, or repeat the result or the failed condition of the first call with this key."""
        name = self.caller, idempotency_key
        if idempotency_key not in self.remembered_calls():
            try:
                self.remembered[name] = self.now, operations, self.transact(operations)
            except Refused as refused:
                if not FAILED_CONDITIONS.issuperset(refused.args):
                    raise
                self.remembered[name] = self.now, operations, refused
        time, first, outcome = self.remembered[name]
        if operations != first:
            raise Refused("BadRequest")
        if isinstance(outcome, Refused):
            raise Refused(*outcome.args)
        return [self._aged(result, self.now - time) for result in outcome]

    def _aged(self, result: Any, age: float) -> Any:
        """A replayed value has the same expiry time, so less of its TTL is left."""
        if isinstance(result, dict) and result.get("expires_in"):
            return result | {"expires_in": max(result["expires_in"] - age, 0.0)}
        return result

    def remembered_calls(self) -> dict[str, list[Operation]]:
        """Return the operations of each idempotency key that the caller has used in the last ten minutes."""
        return {
            idempotency_key: operations
            for (caller, idempotency_key), (time, operations, _) in self.remembered.items()
            if caller == self.caller and self.now < time + IDEMPOTENCY_S
        }

    # -- many keys -------------------------------------------------------------------------------------------------

    def batch(self, operations: list[Operation], level: str = "strong") -> list[Any]:
        """Run each operation by itself. The result of one that fails is its error."""
        results = []
        for operation in operations:
            try:
                results += self.transact([operation], level)
            except Refused as refused:
                results.append(refused)
        return results

    def delete_prefix(self, prefix: str) -> int:
        return len(self.batch([Operation("delete", key) for key in self.live_keys(prefix)]))

    def listing(
        self,
        prefix: str = "",
        *,
        values: bool = True,
        start: str | None = None,
        end: str | None = None,
        after: str | None = None,
        reverse: bool = False,
        delimiter: str | None = None,
        limit: int | None = None,
    ) -> list[dict[str, Any]]:
        entries = {}
        for key in self.live_keys(prefix):
            is_passed = after and (key >= after if reverse else key <= after)
            if is_passed or (start and key < start) or (end and key >= end):
                continue
            if delimiter and delimiter in (rest := key.removeprefix(prefix)):
                common = prefix + rest.partition(delimiter)[0] + delimiter
                entries[common] = {"key": common, "is_prefix": True, "value": None}
            else:
                change = self.current(key)
                shown = {"is_prefix": False, "size": len(change.value), "value": change.value if values else None}
                entries[key] = self.described(change) | shown
        names = [name for name in sorted(entries, reverse=reverse) if name != after]
        return [entries[name] for name in names[:limit]]

    def exported(self, prefix: str) -> dict[str, Change]:
        """Return what an export or a copy contains: values, content types and expiry times, but no versions."""
        return {key: self.current(key) for key in self.live_keys(prefix)}

    def rewriting(self, change: Change) -> Operation:
        """Return the put that writes an earlier value again, with its original expiry time."""
        ttl = change.expires_at and change.expires_at - self.now
        return Operation("put", change.version.key, change.value, change.content_type, ttl)


def _condition_errors(operation: Operation, old: Change | None) -> list[str]:
    match operation.condition:
        case "create" if old:
            return ["Exists"]
        case "absent" if old:
            return ["VersionMismatch", "Exists"]
        case "exists" if not old:
            return ["VersionMismatch", "NotFound"]
        case Version() as version if not old or old.version is not version:
            return ["VersionMismatch"]
        case bytes() as value if not old or old.value != value:
            return ["ValueMismatch"]
    return []


def _incremented(operation: Operation, old: Change | None) -> bytes:
    if old and not re.fullmatch(rb"-?\d+", old.value):
        raise Refused("NotANumber")
    number = int(old.value if old else 0) + operation.by
    if (operation.min is not None and number < operation.min) or (operation.max is not None and number > operation.max):
        raise Refused("OutOfRange")
    return b"%d" % number
