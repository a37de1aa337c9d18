"""Consul's keys, sessions and transactions, with the differences that docs/guides/consul.md lists."""

from base64 import b64encode
from collections import defaultdict
from dataclasses import dataclass, replace
from math import inf
from typing import Any, NamedTuple


@dataclass(eq=False)
class Index:
    """The index of one write to a key. The model learns its number from the first response that shows it."""

    key: str
    number: int | None = None


@dataclass(frozen=True)
class Entry:
    value: bytes
    flags: int
    lock_index: int
    session: str
    created: Index
    modified: Index

    def json(self) -> dict[str, Any]:
        fields = {"Key": self.modified.key, "Value": b64encode(self.value).decode() or None, "Flags": self.flags}
        fields |= {"LockIndex": self.lock_index, "CreateIndex": self.created, "ModifyIndex": self.modified}
        return fields | ({"Session": self.session} if self.session else {})


@dataclass
class Session:
    json: dict[str, Any]
    ttl_s: float
    ends_at: float = inf

    @property
    def lock_delay_s(self) -> float:
        return self.json["LockDelay"] / 1e9


class Operation(NamedTuple):
    verb: str
    key: str
    value: bytes = b""
    flags: int = 0
    index: int = 0
    session: str = ""


class Failed(Exception):
    """An operation has failed. The argument is a part of Consul's error text."""


class Consul:
    def __init__(self, now: float, clock_allowance_s: float) -> None:
        self.now = now
        self.clock_allowance_s = clock_allowance_s
        self.entries: dict[str, Entry] = {}
        self.sessions: dict[str, Session] = {}
        self.indexes: dict[str, list[Index]] = defaultdict(list)
        """The indexes of each key, from the oldest to the newest."""
        self.delayed_until: dict[str, float] = {}
        self.released_at: dict[str, float] = {}
        """When each key last lost its holder because a session ended."""

    def advance(self, now: float) -> None:
        for session_id, session in list(self.sessions.items()):
            if session.ends_at <= now:
                self.now = session.ends_at
                self.destroy(session_id)
        self.now = now

    def renew(self, session: Session) -> None:
        if session.ttl_s:
            shortfall_s = max(0, *(self.clock_allowance_s - each for each in (session.ttl_s, session.lock_delay_s)))
            session.ends_at = self.now + 2 * session.ttl_s + shortfall_s

    def destroy(self, session_id: str) -> None:
        if (session := self.sessions.pop(session_id, None)) is None:
            return
        for key in [key for key, entry in self.entries.items() if entry.session == session_id]:
            self.released_at[key] = self.now
            if session.lock_delay_s:
                self.delayed_until[key] = self.now + session.lock_delay_s
            if session.json["Behavior"] == "delete":
                del self.entries[key]
            else:
                self.entries[key] = replace(self.entries[key], session="", modified=self._new_index(key))

    def listing(self, prefix: str, separator: str = "") -> dict[str, Entry | None]:
        """Return the keys with a prefix in order. A folder has no entry."""
        found: dict[str, Entry | None] = {}
        for key in sorted(key for key in self.entries if key.startswith(prefix)):
            if separator and (position := key.find(separator, len(prefix))) >= 0:
                found[key[: position + len(separator)]] = None
            else:
                found[key] = self.entries[key]
        return found

    def transact(self, operations: list[Operation]) -> tuple[list[dict[str, Any]], dict[int, str]]:
        """Return the results, and the errors by position. A lock-delay hides all other errors."""
        errors = {
            position: "lock delay"
            for position, each in enumerate(operations)
            if each.verb == "lock" and self.now < self.delayed_until.get(each.key, 0)
        }
        if errors:
            return [], errors
        before, results = dict(self.entries), []
        indexes = {each.key: self._new_index(each.key) for each in operations}
        for position, each in enumerate(operations):
            try:
                if each.verb.startswith(("get", "check")):
                    results += self._read(each)
                else:
                    results += self._write(each, indexes[each.key])
            except Failed as failure:
                errors[position] = str(failure)
        if errors:
            self.entries = before
        return results, errors

    def _new_index(self, key: str) -> Index:
        self.indexes[key].append(index := Index(key))
        return index

    def _read(self, operation: Operation) -> list[dict[str, Any]]:
        verb, entry = operation.verb, self.entries.get(operation.key)
        if entry is None:
            if verb == "get-or-empty":
                return [Entry(b"", 0, 0, "", Index(operation.key, 0), Index(operation.key, 0)).json()]
            _require(verb == "check-not-exists", "doesn't exist")
            return []
        _require(verb != "check-not-exists", "exists")
        _require(verb != "check-index" or entry.modified.number == operation.index, "failed index check")
        _require(verb != "check-session" or entry.session == operation.session, "failed session check")
        return [entry.json() | ({} if verb.startswith("get") else {"Value": None})]

    def _write(self, operation: Operation, index: Index) -> list[dict[str, Any]]:
        verb, key, session = operation.verb, operation.key, operation.session
        exists = key in self.entries
        old = self.entries.get(key, Entry(b"", 0, 0, "", index, index))
        if verb == "cas" or (verb == "delete-cas" and exists):
            _require(operation.index == (old.modified.number if exists else 0), "index is stale")
        if verb.startswith("delete"):
            self.entries.pop(key, None)
            return []
        new = replace(old, value=operation.value, flags=operation.flags)
        if verb == "lock":
            _require(session in self.sessions, "invalid session")
            _require(old.session in ("", session), "lock is already held")
            new = replace(new, session=session, lock_index=old.lock_index + (not old.session))
        elif verb == "unlock":
            _require(old.session == session, "lock isn't held")
            new = replace(new, session="")
        else:
            new = replace(new, lock_index=0)  # As in Consul 1.7.3, which keeps the holder.
        self.entries[key] = old if new == old else replace(new, modified=index)
        return [self.entries[key].json() | {"Value": None}]


def _require(holds: bool, error: str) -> None:
    if not holds:
        raise Failed(error)
