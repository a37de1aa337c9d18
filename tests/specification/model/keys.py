"""Reads, writes and transactions. Every call on a single key is a transaction with one operation."""

import json
import re
from dataclasses import dataclass, replace
from typing import Any

from tests.specification.model.merge_patch import merge_patch
from tests.specification.model.state import BYTES, Change, Commit, Refused, Registration, Timeline, Version

PERMISSIONS = {
    **dict.fromkeys(("get", "compare"), ("read",)),
    **dict.fromkeys(("put", "delete", "append", "patch", "touch"), ("write",)),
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
        """The fencing tokens that the store accepts, unless a key has seen a higher one."""
        self.issued_fences: set[tuple[str, int]] = set()
        """All fencing tokens that a lock has had, also before a restore."""
        self.highest_fences: dict[tuple[str, str], int] = {}
        """The highest fencing token of each key and lock. It outlasts the key's value."""
        self.doubtful_fences: set[tuple[str, str, int]] = set()
        """The fencing tokens of failed requests, which their keys may or may not remember."""
        self.written_at: dict[str, float] = {}
        """The time of each key's last write, including a delete of an absent key but not a touch."""

    def transact(self, operations: list[Operation], level: str = "strong") -> list[Any]:
        """Apply all operations or none. Each sees the effects of those before it.

        A weak change has the effect of a strong one once it is delivered, but its version is provisional.
        """
        invalid = [error for operation in operations for error in self._request_errors(operation, level)]
        if "NotAllowed" in invalid:  # The error reveals nothing about the keys.
            raise Refused(*invalid)
        commit = Commit(len(self.states), self.now)
        versions = {key: self.new_version(key) for key in dict.fromkeys(each.key for each in operations if each.writes)}
        changes: dict[str, Change] = {}
        fences = dict(self.highest_fences)
        results, refusals = [], [Refused(*invalid)] if invalid else []
        for operation in operations:
            key = operation.key
            old = changes.get(key) or self.current(key)
            old = old if old and old.value is not None else None
            for refused in (
                *self._fence_refusals(operation, fences),
                *_condition_refusals(operation, old, self.current(key)),
            ):
                if len(operations) > 1 and "BadFence" not in refused.args:
                    refused.attributes["key"] = key
                refusals.append(refused)
            if operation.writes:
                deletion = Change(versions[key], commit, None, token=self.caller, owner=operation.owner)
                try:
                    changes[key] = self._changed(operation, old, deletion)
                except Refused as refused:
                    refusals.append(refused)
                    continue
                if operation.kind != "touch" and len(changes[key].value or b"") > self.state.size_limit(key):
                    refusals.append(Refused("TooLarge"))
            if operation.kind != "compare":
                is_provisional = level != "strong" and operation.kind in ("append", "patch")
                results.append({"key": key} if is_provisional else self._result(operation, old, changes.get(key)))
        refusals += self.quota_refusals(operations, None if refusals else changes)
        if refusals:
            self.doubtful_fences |= {(*name, number) for name, number in fences.items()}
            raise refusals[0] if len(refusals) == 1 else Refused(*(error for each in refusals for error in each.args))
        self.highest_fences = fences
        self.written_at |= {each.key: self.now for each in operations if each.writes and each.kind != "touch"}
        # Deleting a key that does not exist succeeds, but is no change.
        if changes := {key: new for key, new in changes.items() if new.value is not None or self.current(key)}:
            self.commit({key: replace(new, is_renewal=self._renews(new, operations)) for key, new in changes.items()})
        return results

    def _renews(self, new: Change, operations: list[Operation]) -> bool:
        key = new.version.key
        if (old := self.current(key)) is None or (old.value, old.content_type) != (new.value, new.content_type):
            return False
        return all(each.kind == "touch" or each.owner for each in operations if each.writes and each.key == key)

    def quota_refusals(self, operations: list[Operation], changes: dict[str, Change] | None) -> list[Refused]:
        """quotas.py overrides this. `changes` is None if the request fails for another reason."""
        return []

    def batch(self, operations: list[Operation], level: str = "strong") -> list[Any]:
        """Run each operation by itself. The result of one that fails is its error."""
        results = []
        for operation in operations:
            try:
                results += self.transact([operation], level)
            except Refused as refused:
                results.append(refused)
        return results

    def value_size(self, key: str) -> int:
        return len(current.value) if (current := self.current(key)) else 0

    def may_run(self, operation: Operation) -> bool:
        may_fence = operation.fence is None or self.may("lock", operation.fence[0])
        return may_fence and all(self.may(permission, operation.key) for permission in PERMISSIONS[operation.kind])

    def _request_errors(self, operation: Operation, level: str) -> list[str]:
        key, errors = operation.key, [] if self.may_run(operation) else ["NotAllowed"]
        is_bounded = operation.min is not None or operation.max is not None
        if level != "strong" and (operation.fence or operation.condition or operation.keep_ttl or is_bounded):
            errors.append("NeedsStrong")
        if level != "strong" and operation.writes and self.state.history_policy(key):
            errors.append("BadRequest")
        return errors

    def _fence_refusals(self, operation: Operation, highest: dict[tuple[str, str], int]) -> list[Refused]:
        if operation.fence is None:
            return []
        lock, number = operation.fence
        if operation.fence not in self.granted_fences:
            return [Refused("BadFence", "Fenced")]
        if number < highest.get((operation.key, lock), 0):
            return [Refused("Fenced")]
        highest[operation.key, lock] = number
        return []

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
            case "patch":
                value, content_type = _patched(operation, old), "application/json"
            case _:
                value, content_type = _incremented(operation, old), "text/plain; charset=utf-8"
        if old and operation.kind in ("append", "incr", "patch"):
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

    def rewriting(self, change: Change) -> Operation:
        """Return the put that writes an earlier value again, with its original expiry time."""
        ttl = change.expires_at and change.expires_at - self.now
        return Operation("put", change.version.key, change.value, change.content_type, ttl)


def _condition_refusals(operation: Operation, old: Change | None, stored: Change | None) -> list[Refused]:
    """`old` includes the earlier operations of the transaction, but an error names the stored version."""
    version = stored and stored.version
    match operation.condition:
        case Version() as required if old is None or old.version is not required:
            return [Refused("VersionMismatch", version=version)]
        case bytes() as value if old is None or old.value != value:
            return [Refused("ValueMismatch")]
        case "exists" if old is None:
            return [Refused("VersionMismatch", *(["NotFound"] if operation.kind == "touch" else []))]
        case "absent" if old:
            return [Refused("Exists", "VersionMismatch")]
        case "create" if old:
            return [Refused("Exists", version=version)]
    return []


def _incremented(operation: Operation, old: Change | None) -> bytes:
    if old and not re.fullmatch(rb"-?\d+", old.value):
        raise Refused("NotANumber")
    number = int(old.value if old else 0) + operation.by
    if (operation.min is not None and number < operation.min) or (operation.max is not None and number > operation.max):
        raise Refused("OutOfRange", value=number - operation.by)
    return b"%d" % number


def _patched(operation: Operation, old: Change | None) -> bytes:
    """The documents of the rules have no spaces, and only numbers that Python prints unchanged."""
    try:
        document = json.loads(old.value) if old else {}
    except ValueError:
        document = None
    if not isinstance(document, dict):
        raise Refused("NotAnObject")
    patched = merge_patch(document, json.loads(operation.value))
    return json.dumps(patched, ensure_ascii=False, separators=(",", ":")).encode()
