"""The stored history of a key, and the pure functions with which the cluster and the file store change it.

One internal key lists the entries of an application key. A small value is stored in its entry, and a larger one has an
internal key of its own, so that a change does not rewrite the older values.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Literal

from msgspec import Struct, msgpack

from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.policies import POLICIES_KEY, Policy
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.record import Record

HISTORY_PREFIX = REGISTER_PREFIX + b"history/"
VALUE_PREFIX = REGISTER_PREFIX + b"history-value/"
POLICY_AND_HISTORY_KEYS = (POLICIES_KEY, HISTORY_PREFIX, VALUE_PREFIX)
INLINE_BYTES_MAX = 512
_NAME_BYTES_MAX = 960
"""A longer key is cut to this length and followed by its hash, so that the name of its history is a valid key."""

Writes = dict[bytes, bytes | None]
"""The new values of internal keys. None deletes the key."""


class Entry(Struct, frozen=True, array_like=True):
    """One change of a key."""

    version: int
    time_ms: int
    token: str | None
    """The name of the access token that made the change, if that is known."""
    size: int | None = None
    """The length of the value, or None for a deletion."""
    value: bytes | None = None
    """The value, unless it is stored under History.value_key()."""
    content_type: str = ""
    expires_at_ms: int = 0
    digest: bytes = b""

    @property
    def has_value_key(self) -> bool:
        return self.size is not None and self.size > INLINE_BYTES_MAX

    def has_value_at(self, time_ms: int) -> bool:
        return self.size is not None and not 0 < self.expires_at_ms <= time_ms

    def describes(self, record: Record | None) -> bool:
        """Return True if the record has this entry's value. Versions do not tell, because a restore changes them."""
        if record is None or record.value is None:
            return self.size is None or bool(self.expires_at_ms)
        return record.version == self.version or _digest(record) == self.digest


class History(Struct, frozen=True, array_like=True):
    key: bytes
    entries: tuple[Entry, ...] = ()
    """The entries, newest first."""
    is_complete: bool = True
    """True if the key is known to have had no value before the oldest entry."""

    @classmethod
    def decode(cls, key: bytes, value: bytes | None) -> History:
        return msgpack.decode(value, type=cls) if value else cls(key)

    @property
    def value_prefix(self) -> bytes:
        return b"%b%b/" % (VALUE_PREFIX, _hash(self.key))

    def value_key(self, entry: Entry) -> bytes:
        return b"%b%016x" % (self.value_prefix, entry.version)

    def including(self, current: Record | None) -> tuple[History, Writes]:
        """Add an entry for the key's current record if it has none, as when the record is older than the policy."""
        if self.entries[0].describes(current) if self.entries else current is None or current.value is None:
            return self, {}
        newest = self.entries[0].version if self.entries else 0
        if current is None or current.version <= newest:
            return self, {}
        history = History(self.key, self.entries, self.is_complete and bool(self.entries))
        return history.with_entry(current, None, unix_ms_of(current.version))

    def record_change(
        self, before: Record | None, after: Record, token: str | None, policy: Policy, now_ms: int
    ) -> Writes:
        """Return the writes that must be applied atomically with a change of the key from `before` to `after`."""
        history, earlier = self.including(before)
        history, newest = history.with_entry(after, token, now_ms)
        added = earlier | newest
        changes = history.writes_to_keep(history.trimmed(policy, now_ms))
        return {key: value for key, value in (added | changes).items() if value is not None or key not in added}

    def with_entry(self, record: Record, token: str | None, time_ms: int) -> tuple[History, Writes]:
        time_ms = max(time_ms, self.entries[0].time_ms) if self.entries else time_ms
        entry = Entry(record.version, time_ms, token)
        if (value := record.value) is not None:
            inline = value if len(value) <= INLINE_BYTES_MAX else None
            details = record.content_type, record.expires_at_ms, _digest(record)
            entry = Entry(record.version, time_ms, token, len(value), inline, *details)
        history = History(self.key, (entry, *self.entries), self.is_complete)
        return history, {self.value_key(entry): value} if entry.has_value_key else {}

    def trimmed(self, policy: Policy, now_ms: int) -> History:
        """Return the history without the entries that the policy no longer keeps. Without a policy, all are kept."""
        count = policy.keep_versions or len(self.entries)
        if policy.keep_for_ms and self.entries:
            oldest_ms = now_ms - policy.keep_for_ms
            recent = sum(entry.time_ms > oldest_ms for entry in self.entries)
            count = min(count, recent + 1) if recent or self.entries[0].has_value_at(oldest_ms) else 0
        return self if count >= len(self.entries) else History(self.key, self.entries[:count], False)

    def writes_to_keep(self, kept: History) -> Writes:
        """Return the writes that replace this history with `kept`, which has its newest entries or none."""
        dropped = [self.value_key(entry) for entry in self.entries[len(kept.entries) :] if entry.has_value_key]
        return {**dict.fromkeys(dropped), history_key(self.key): msgpack.encode(kept) if kept.entries else None}

    def entry_at(self, time_ms: int) -> Entry | None:
        """Return the entry that was current at this time, or None if all entries are newer."""
        return next((entry for entry in self.entries if entry.time_ms <= time_ms), None)

    def rollback_to(
        self, time_ms: int, current: Record | None, now_ms: int
    ) -> Entry | Literal["delete", "unknown"] | None:
        """Return the entry to write or the other action that restores the key's state at this time, if it differs."""
        entry = self.entry_at(time_ms)
        exists = current is not None and current.value is not None
        if entry is None and not self.is_complete:
            return "unknown"
        if entry is None or not entry.has_value_at(now_ms):
            return "delete" if exists else None
        return None if exists and entry.describes(current) else entry


def history_key(key: bytes) -> bytes:
    return history_prefix(key) + (_hash(key) if len(key) > _NAME_BYTES_MAX else b"")


def history_prefix(prefix: bytes) -> bytes:
    """Return a prefix of the history_key() of all keys with this prefix. A very long one also matches other keys."""
    return HISTORY_PREFIX + prefix[:_NAME_BYTES_MAX].decode(errors="ignore").encode()


def _hash(key: bytes) -> bytes:
    return blake2b(key, digest_size=16).hexdigest().encode()


def _digest(record: Record) -> bytes:
    digest = blake2b(record.content_type.encode() + b"\0", digest_size=8)
    digest.update(record.value or b"")
    return digest.digest()
