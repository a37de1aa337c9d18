"""Consul's rules for each operation on a key. This module does no I/O.

A single write is treated as a transaction with one operation, so both follow the same rules.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from kvstore.tools.consul.store.entries import KeyEntry

WRITE_VERBS = ("set", "cas", "delete", "delete-cas", "lock", "unlock")
_ESCAPES = {character: f"\\{letter}" for character, letter in zip('\a\b\f\n\r\t\v"\\', 'abfnrtv"\\', strict=True)}


@dataclass(frozen=True)
class Operation:
    """One operation of a transaction, with the fields of Consul's `KVTxnOp`."""

    verb: str
    key: str
    value: bytes = b""
    flags: int = 0
    index: int = 0
    session: str = ""


class OperationFailed(Exception):
    """The condition of an operation does not hold. A single write responds with `false`."""


class InvalidSession(OperationFailed):
    """The session of an operation is missing or has ended. A single write responds with status 500."""


@dataclass
class Draft:
    """The keys of a transaction, as the operations so far have left them."""

    entries: dict[str, KeyEntry]
    """The keys that exist."""
    behaviors: Mapping[str, str] = field(default_factory=dict)
    """The behavior of each live session that an operation names."""
    delayed: frozenset[str] = frozenset()
    """The keys that a lock-delay protects."""
    changed: set[str] = field(default_factory=set)
    results: list[KeyEntry] = field(default_factory=list)
    failures: dict[int, OperationFailed] = field(default_factory=dict)
    """The error of each failed operation, by its position. If there is any, the transaction must not be committed."""

    def run(self, operations: Sequence[Operation]) -> None:
        """Apply the operations in order. As in Consul, missing keys and lock-delays hide all other failures."""
        for position, operation in enumerate(operations):
            if not operation.key:
                self.failures[position] = OperationFailed("Must provide key")
            elif operation.verb == "lock" and operation.key in self.delayed:
                self.failures[position] = OperationFailed(
                    f"failed to lock key {_quoted(operation.key)} due to lock delay"
                )
        if self.failures:
            return
        for position, operation in enumerate(operations):
            try:
                if (result := self._apply(operation)) is not None:
                    self.results.append(result if operation.verb.startswith("get") else replace(result, value=b""))
            except OperationFailed as failure:
                self.failures[position] = failure

    def end_session(self, key: str) -> None:
        """Release or delete a key whose session has ended."""
        entry = self.entries[key]
        if entry.behavior == "delete":
            self._delete(key)
        else:
            self._store(replace(entry, session="", behavior=""))

    def _apply(self, operation: Operation) -> KeyEntry | None:
        key = operation.key
        current = self.entries.get(key)
        written = KeyEntry(key, operation.value, operation.flags)
        match operation.verb:
            case "cas" if operation.index != (current.modify_index if current else 0):
                raise OperationFailed(f"failed to set key {_quoted(key)}, index is stale")
            case "set" | "cas":  # A plain write keeps the holder, but resets LockIndex.
                return self._store(
                    replace(written, session=current.session, behavior=current.behavior) if current else written
                )
            case "delete-cas" if current and operation.index != current.modify_index:
                raise OperationFailed(f"failed to delete key {_quoted(key)}, index is stale")
            case "delete" | "delete-cas":
                self._delete(key)
                return None
            case "lock":
                return self._lock(written, current, operation.session)
            case "unlock":
                return self._unlock(written, current, operation.session)
            case _:
                return _read(operation, current)

    def _lock(self, written: KeyEntry, current: KeyEntry | None, session: str) -> KeyEntry:
        if session not in self.behaviors:
            raise InvalidSession(f"invalid session {_quoted(session)}" if session else "missing session")
        holder, lock_index = (current.session, current.lock_index) if current else ("", 0)
        if holder not in ("", session):
            raise OperationFailed(f"failed to lock key {_quoted(written.key)}, lock is already held")
        lock_index += 0 if holder else 1
        return self._store(replace(written, lock_index=lock_index, session=session, behavior=self.behaviors[session]))

    def _unlock(self, written: KeyEntry, current: KeyEntry | None, session: str) -> KeyEntry:
        if not session:
            raise InvalidSession("missing session")
        if current is None or current.session != session:
            reason = "lock isn't held, or is held by another session"
            raise OperationFailed(f"failed to unlock key {_quoted(written.key)}, {reason}")
        return self._store(replace(written, lock_index=current.lock_index))

    def _store(self, entry: KeyEntry) -> KeyEntry:
        """Write an entry. A write that changes nothing keeps the key's ModifyIndex."""
        current = self.entries.get(entry.key)
        entry = replace(entry, create_index=current.create_index if current else None, has_ttl=False)
        if current and replace(entry, modify_index=current.modify_index) == current:
            return current
        self.changed.add(entry.key)
        self.entries[entry.key] = replace(entry, modify_index=None)
        return self.entries[entry.key]

    def _delete(self, key: str) -> None:
        if self.entries.pop(key, None):
            self.changed.add(key)


def _read(operation: Operation, current: KeyEntry | None) -> KeyEntry | None:
    """Return the result of an operation that only reads or checks a key."""
    key = operation.key
    match operation.verb, current:
        case "get", None:
            raise OperationFailed(f"key {_quoted(key)} doesn't exist")
        case "get-or-empty", None:
            return KeyEntry(key, b"", create_index=0, modify_index=0)
        case "check-index" | "check-session", None:
            raise OperationFailed(f"failed to {operation.verb.replace('-', ' ')}, key {_quoted(key)} doesn't exist")
        case "check-index", KeyEntry(modify_index=index) if index != operation.index:
            reason = f"current modify index {index or '(this transaction)'} != {operation.index}"
            raise OperationFailed(f"failed index check for key {_quoted(key)}, {reason}")
        case "check-session", KeyEntry(session=holder) if holder != operation.session:
            reason = f"current session {_quoted(holder)} != {_quoted(operation.session)}"
            raise OperationFailed(f"failed session check for key {_quoted(key)}, {reason}")
        case "check-not-exists", KeyEntry():
            raise OperationFailed(f"key {_quoted(key)} exists")
        case "get" | "get-or-empty" | "check-index" | "check-session" | "check-not-exists", _:
            return current
        case _:
            raise OperationFailed(f"unknown KV verb {_quoted(operation.verb)}")


def _quoted(text: str) -> str:
    """Quote a caller's text for an error message, with the escapes that Consul uses."""
    return '"' + "".join(_ESCAPES.get(character) or _printable(character) for character in text) + '"'


def _printable(character: str) -> str:
    if character.isprintable():
        return character
    code = ord(character)
    return f"\\x{code:02x}" if code < 0x20 else f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"
