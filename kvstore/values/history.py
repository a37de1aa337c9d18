"""The results of the client calls for history, rollbacks and policies."""

from datetime import datetime
from typing import Any, Literal

import msgspec

from kvstore.values.arguments import Consistency, Count
from kvstore.values.json_decoding import ANY_JSON, decode_json


class HistoryEntry(msgspec.Struct, frozen=True):
    """One change of a key, as returned by `history()`."""

    key: str
    """The key that was changed."""
    version: str
    """The version that the change gave the key. Pass it to `rollback()` to restore this value."""
    time: datetime
    """The time of the change, in UTC."""
    token: str | None
    """The name of the access token that made the change.

    The name is None without authentication, in a file, and for a value that was written before the policy was set.
    """
    value: bytes | None
    """The bytes that were written, or None for a deletion."""
    content_type: str = ""
    """The media type that was stored with the value. It is empty for a deletion."""
    expires_at: datetime | None = None
    """The time at which the value's TTL ends, or None if the value has no TTL."""

    @property
    def deleted(self) -> bool:
        """True if the change deleted the key."""
        return self.value is None

    @property
    def text(self) -> str | None:
        """The value decoded as UTF-8, or None for a deletion.

        Raises:
            UnicodeDecodeError: The value is not valid UTF-8.
        """
        return None if self.value is None else self.value.decode()

    def json[Decoded = Any](self, type: type[Decoded] = ANY_JSON) -> Decoded:
        """Decode the value as JSON.

        Args:
            type: The type of the result, as for `get_json()`.

        Returns:
            The decoded data.

        Raises:
            ValueError: The entry is a deletion, or the value is not valid JSON or does not have the type.
        """
        if self.value is None:
            raise ValueError(f"No value for {self.key!r}: version {self.version} is a deletion.")
        return decode_json(self.key, self.value, type)


class HistoryChange(msgspec.Struct, frozen=True):
    """One change of a key without its value, as returned by `prefix_history()`."""

    key: str
    """The key that was changed."""
    version: str
    """The version that the change gave the key. Pass it to `rollback()` to restore that value."""
    time: datetime
    """The time of the change, in UTC."""
    token: str | None
    """The name of the access token that made the change, as in `HistoryEntry`."""
    size: int | None
    """The length of the new value in bytes, or None for a deletion."""

    @property
    def deleted(self) -> bool:
        """True if the change deleted the key."""
        return self.size is None


class HistoryGap(msgspec.Struct, frozen=True):
    """A part of the history from which `prefix_history()` may be missing changes."""

    reason: str
    """Why changes may be missing.

    With "off", history was off for some or all keys with the prefix. With "trimmed", entries have exceeded the limits
    of a policy, and with "erased", someone has erased them. Later releases may add reasons.
    """
    key: str
    """The key or the prefix whose changes may be missing."""
    is_prefix: bool
    """True if `key` is a prefix."""
    until: datetime | None
    """The latest time of a change that may be missing, or None if the gap reaches to the present."""


class RollbackStep(msgspec.Struct, frozen=True):
    """The write that returns one key to its state at an earlier time, as returned by `plan_rollback()`."""

    key: str
    """The key to change."""
    action: Literal["put", "delete", "unknown"]
    """What the key needs: "put" writes the value of `entry`, and "delete" removes a key that did not exist then.

    The action is "unknown" if the key must be left alone, usually because its state at that time is not known.
    """
    version: str | None
    """The key's current version, or None if the key does not exist. Pass it as `if_match` when you apply the step."""
    entry: HistoryEntry | None = None
    """The entry whose value to write, or None unless `action` is "put"."""
    ttl: float | None = None
    """The TTL that gave the value its original expiry time when the plan was made, or None if it never expires."""
    reason: Literal["owned", "before-policy", "older-release", "wrong-clock"] | None = None
    """What is special about the step, if anything.

    With "owned", the action is "unknown" because a live registration or Consul session owns the key. With
    "wrong-clock", it is "unknown" because the key's history shows a wrong clock around that time, so the steps of other
    keys may be wrong too.

    The other two mark a "delete" that rests on an assumption. With "before-policy", the time is before the key's first
    policy, when it may have had a value that was deleted again. With "older-release", the history does not show whether
    an earlier one was erased (see docs/guides/upgrade.md).
    """


class Policy(msgspec.Struct, frozen=True):
    """The settings of a prefix, as returned by `set_policy()` and `policies()`."""

    prefix: str
    """The policy applies to the keys that start with this text."""
    keep_versions: int | None = None
    """The maximum number of entries in a key's history, or None if the policy does not turn history on."""
    keep_for: float | None = None
    """The seconds for which an entry is kept after a newer one has replaced it, or None for no time limit."""
    value_bytes_max: int | None = None
    """The maximum size of a value in bytes, or None if the policy does not limit it."""
    keys_max: int | None = None
    """The most keys that the prefix may hold, or None for no limit."""
    bytes_max: int | None = None
    """The most bytes of keys, values and history that the prefix may hold, or None for no limit."""
    keys_used: int | None = None
    """The number of keys with the prefix, or None if the policy has no quota."""
    bytes_used: int | None = None
    """The bytes that count toward `bytes_max`, or None if the policy has no quota."""
    consistency: Consistency | None = None
    """The consistency level of requests that name none, or None if the policy does not set it."""
    r: Count | None = None
    """The number of replicas for reads that name no `r`, or None if the policy does not set it."""
    w: Count | None = None
    """The number of replicas for writes that name no `w`, or None if the policy does not set it."""
    writes_need: Literal["strong", "quorum", "all"] | None = None
    """The minimum for every write, or None if the policy does not set one."""


Policies = list[Policy]
"""The result of policies(). The alias is needed because the name `list` is a method inside the client classes."""
