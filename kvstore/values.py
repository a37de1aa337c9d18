"""The data types of the client API: values, receipts, lock information, and the operations of batches and transactions.

All classes are immutable, compare by their contents, and can be passed to other threads and processes.
"""

from __future__ import annotations

import codecs
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeVar

import msgspec

Consistency = Literal["strong", "weak", "eventual"]
"""The consistency level of a request.

A "strong" request is linearizable, and needs a majority of the key's replicas. A "weak" or an "eventual" request needs
only one replica by default, so it is faster and survives more failures. A "weak" or an "eventual" read may return stale
data.
"""
Count = int | Literal["one", "quorum", "all"]
"""How many replicas must respond to a read (`r`), or must have a write on disk (`w`)."""
Duration = float | timedelta | str
"""A TTL, a timeout or a waiting time: a number of seconds, a `timedelta`, or text such as "30", "250ms" or "5m".

The units of a text are `ms`, `s`, `m`, `h` and `d`. A text without a unit is a number of seconds.
"""

Data = bytes | bytearray | memoryview | str
"""The types that are accepted as a value. Other buffers work too, but have no common type before Python 3.12."""

if TYPE_CHECKING:
    import typing_extensions

    Decoded = typing_extensions.TypeVar("Decoded", default=Any)
else:
    Decoded = TypeVar("Decoded")
ANY_JSON: Any = Any
"""The default type of decoded JSON, which stands for plain dictionaries, lists, text, numbers, booleans and None."""


def decode_json(key: str, value: bytes | None, type: type[Decoded]) -> Decoded:
    """Decode the value of a key as JSON. Raise ValueError if it is missing, is not JSON, or does not fit the type."""
    if value is None:
        raise ValueError(f"No value for {key!r}: only a put has one, and only if it was requested with values=True.")
    try:
        decoded: Decoded = msgspec.json.decode(value.removeprefix(codecs.BOM_UTF8), type=type)
    except msgspec.ValidationError as error:
        raise ValueError(f"Invalid value: the JSON in {key!r} does not have the requested type. {error}") from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"Invalid JSON: the value of {key!r} cannot be decoded. {error}") from error
    return decoded


class Receipt(msgspec.Struct, frozen=True):
    """Describes how a request was served: at which consistency level, and by which replicas."""

    level: str | None = None
    """The consistency level at which the request was served."""
    n: int | None = None
    """The number of replicas that the key has."""
    needed: int | None = None
    """The number of replicas that had to respond for the request to succeed."""
    acks: int | None = None
    """The number of replicas that responded to the request."""
    replicas: tuple[str, ...] = ()
    """The names of the nodes whose replicas responded."""
    coordinator: str | None = None
    """The name of the node that received the request."""
    epoch: int | None = None
    """The version number of the cluster's topology when the request was served."""
    age: float | None = None
    """For a weak or eventual read, the seconds since the returned version was written."""
    hinted: bool = False
    """True if the node that received the write stored it as a hint, to deliver to the key's replicas later."""


class Value(msgspec.Struct, frozen=True):
    """The value of a key with its version and metadata, as returned by `get()`."""

    key: str
    """The key that was read."""
    value: bytes
    """The stored bytes."""
    version: str
    """The version of the value, which identifies the write that stored the value.

    Pass the version as `if_match` to write only if the key is unchanged.
    """
    content_type: str
    """The media type that was stored with the value."""
    expires_in: float | None = None
    """The seconds from the read until the value expires, or None if the value has no TTL."""
    receipt: Receipt | None = None
    """The consistency level and the replicas that served the read."""

    @property
    def text(self) -> str:
        """The value decoded as UTF-8.

        Raises:
            UnicodeDecodeError: The value is not valid UTF-8.
        """
        return self.value.decode()

    def json(self, type: type[Decoded] = ANY_JSON) -> Decoded:
        """Decode the value as JSON.

        Args:
            type: The type to check the data against and convert it to, as for `get_json()`.

        Returns:
            The decoded data.

        Raises:
            ValueError: The value is not valid JSON, or does not have the type.
        """
        return decode_json(self.key, self.value, type)


class Written(msgspec.Struct, frozen=True):
    """The result of a successful write or delete."""

    key: str
    """The key that was written or deleted."""
    version: str
    """The version of the new value, or of the deletion."""
    level: str
    """The consistency level at which the write was made."""
    acks: int
    """The number of replicas that had the write on disk when the response was sent."""
    replicas: int
    """The number of replicas that the key has."""
    receipt: Receipt | None = None
    """The consistency level and the replicas that served the write."""


class Entry(msgspec.Struct, frozen=True):
    """One key in a listing, as returned by `list()`."""

    key: str
    """The key, including the prefix that was listed."""
    version: str
    """The version of the key's value."""
    size: int
    """The size of the value in bytes."""
    content_type: str
    """The media type that was stored with the value."""
    value: bytes | None = None
    """The stored bytes, or None unless the listing was called with `values=True`."""
    expires_in: float | None = None
    """The seconds from the listing until the value expires, or None if the value has no TTL."""
    is_prefix: bool = False
    """True if the entry stands for all keys that start with `key`, in a listing with a delimiter.

    Such an entry has an empty version, an empty content type, the size 0 and no value.
    """

    @property
    def text(self) -> str | None:
        """The value decoded as UTF-8, or None unless the listing was called with `values=True`.

        Raises:
            UnicodeDecodeError: The value is not valid UTF-8.
        """
        return None if self.value is None else self.value.decode()

    def json(self, type: type[Decoded] = ANY_JSON) -> Decoded:
        """Decode the value as JSON.

        Args:
            type: The type to check the data against and convert it to, as for `get_json()`.

        Returns:
            The decoded data.

        Raises:
            ValueError: The entry has no value, or the value is not valid JSON or does not have the type.
        """
        return decode_json(self.key, self.value, type)


if TYPE_CHECKING:

    class EntryWithValue(Entry, frozen=True):
        """For type checkers, an `Entry` whose `value` and `text` are never None. At run time it is the class `Entry`.

        A listing with `values=True` and without a delimiter yields entries of this type.
        """

        value: bytes = b""

        @property
        def text(self) -> str: ...

else:
    EntryWithValue = Entry


def common_prefix_entry(prefix: str) -> Entry:
    """Return the entry that stands for all keys with this prefix in a listing with a delimiter."""
    return Entry(prefix, "", 0, "", is_prefix=True)


class ListPage(msgspec.Struct, frozen=True):
    """One page of a listing, as a backend returns it."""

    entries: tuple[Entry, ...]
    next: str | None
    """The `after` argument for the next page, or None on the last page."""
    receipt: Receipt | None = None


class Fence(msgspec.Struct, frozen=True):
    """A fencing token with the name of its lock, for the `fence` argument of reads and writes.

    Each acquisition of a lock gets a higher fencing token than all earlier acquisitions. The store remembers the
    highest fencing token that was used with each key, and rejects requests with a lower one. Fencing tokens prevent a
    lock holder that was paused from overwriting the work of the next holder.
    """

    lock: str
    """The name of the lock or the election."""
    fence: int
    """The fencing token that the holder got when it acquired the lock."""


class Fencing(Protocol):
    """A held lock or election, which the `fence` argument of reads and writes accepts in place of a Fence."""

    @property
    def fenced(self) -> Fence:
        """The lock's name and fencing token. Raises LockLost if the lock is no longer held."""
        ...


class LockLease(msgspec.Struct, frozen=True):
    """The lease of an acquired lock, with its lock token and fencing token, as a backend returns it to the holder."""

    name: str
    owner: str
    token: str
    """The secret with which the holder renews and releases the lock."""
    fence: int
    ttl: float
    """The seconds that the lease lasts without a renewal."""

    def __repr__(self) -> str:
        return f"LockLease(name={self.name!r}, owner={self.owner!r}, fence={self.fence}, ttl={self.ttl:g})"


class Holder(msgspec.Struct, frozen=True):
    """One current holder of a lock, as listed in `LockInfo.holders`."""

    owner: str
    """The holder's owner name."""
    fence: int
    """The fencing token that the holder got when it acquired the lock."""
    ttl: float
    """The seconds that the holder's lease lasts without a renewal."""
    expires_in: float | None = None
    """The seconds until the holder's lease expires unless it is renewed, or None if that is not known."""


class LockInfo(msgspec.Struct, frozen=True):
    """The state of a held lock, as returned by `lock_info()` and `locks()`."""

    name: str
    """The name of the lock."""
    holder: str
    """The owner name of the lock's holder, or of the first holder if the lock is a semaphore with several."""
    fence: int
    """The most recent fencing token that the lock has issued."""
    ttl: float
    """The seconds that the holder's lease lasts without a renewal."""
    expires_in: float | None
    """The seconds until the holder's lease expires unless it is renewed, or None if that is not known."""
    waiters: int
    """The number of clients that are waiting for the lock."""
    permits: int = 1
    """How many holders the lock can have at the same time."""
    holders: tuple[Holder, ...] = ()
    """The current holders of the lock. Only a semaphore can have more than one holder."""


class Decision(msgspec.Struct, frozen=True):
    """The permanent result of a vote, as returned by `vote()` and `vote_result()`."""

    name: str
    """The name of the vote."""
    winner: str
    """The candidate that won the vote."""
    value: Any
    """The JSON value that was proposed with the winning candidate."""
    is_new: bool
    """True if this call decided the vote.

    `is_new` is False if the vote was already decided, and is always False in the result of `vote_result()`.
    """
    decided_at: str | None = None
    """The time at which the vote was decided, as an RFC 3339 timestamp in UTC."""


class Leader(msgspec.Struct, frozen=True):
    """The current leader of an election, as returned by the election's `leader()` method."""

    name: str
    """The name of the election."""
    leader: str
    """The candidate name of the leader."""
    term: int
    """The leader's term number, which is higher than all earlier terms and serves as the leader's fencing token."""


Versioned = Value | Written | Entry
"""The results that carry a version, and can therefore be passed as `if_match`."""
MaybeVersioned = Versioned | None
"""A result that carries a version, or None, which get() returns for a key that does not exist."""


class Put(msgspec.Struct, frozen=True):
    """An operation that writes a value in a batch or a transaction, like `put()`."""

    key: str
    """The key to write."""
    value: Data
    """The value, as bytes or as a str, which is stored as UTF-8. By default, a value can be at most 1 MiB."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """Write only if the key still has this version, given as a string or as the result of `get()`.

    With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist.
    """
    create: bool = False
    """If True, write only if the key does not exist. `create` cannot be combined with `if_match`."""
    fence: Fence | Fencing | None = None
    """The fencing token of the write, given as a held lock, a won election or a `Fence`.

    A write with a fencing token fails if a later holder of the same lock has already used the key.
    """
    ttl: Duration | None = None
    """The value's time to live, from 0.1 seconds to ten years. By default the value never expires."""
    content_type: str | None = None
    """The media type to store with the value. The default content type is "application/octet-stream"."""
    keep_ttl: bool = False
    """If True and the key exists, keep its expiry time and ignore `ttl`. A batch does not support `keep_ttl`."""


class Get(msgspec.Struct, frozen=True):
    """An operation that reads a key in a batch or a transaction, like `get()`."""

    key: str
    """The key to read."""
    fence: Fence | Fencing | None = None
    """The fencing token of the read, given as a held lock, a won election or a `Fence`.

    After a read with a fencing token, writes to the key with an older token of the same lock are rejected.
    """


class Delete(msgspec.Struct, frozen=True):
    """An operation that deletes a key in a batch or a transaction, like `delete()`."""

    key: str
    """The key to delete."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """Delete only if the key still has this version, given as a string or as the result of `get()`.

    With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist.
    """
    fence: Fence | Fencing | None = None
    """The fencing token of the delete, given as a held lock, a won election or a `Fence`.

    A delete with a fencing token fails if a later holder of the same lock has already used the key.
    """


class Incr(msgspec.Struct, frozen=True):
    """An operation that adds to a counter in a transaction, like `incr()`."""

    key: str
    """The key of the counter. A counter that does not exist yet starts at 0."""
    by: int = 1
    """The amount to add to the counter, which may be negative."""
    min: int | None = None
    """The lowest value that the counter may reach. Going below `min` fails the transaction with `OutOfRange`."""
    max: int | None = None
    """The highest value that the counter may reach. Going above `max` fails the transaction with `OutOfRange`."""
    ttl: Duration | None = None
    """The time until the key expires, if this operation creates the key."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """Write only if the key still has this version, given as a string or as the result of `get()`.

    With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist.
    """
    fence: Fence | Fencing | None = None
    """The fencing token of the write, given as a held lock, a won election or a `Fence`.

    A write with a fencing token fails if a later holder of the same lock has already used the key.
    """


class Append(msgspec.Struct, frozen=True):
    """An operation that appends data to a value in a transaction, like `append()`."""

    key: str
    """The key to append to, which is created if it does not exist."""
    value: Data
    """The data to append, as bytes or as a str, which is stored as UTF-8."""
    ttl: Duration | None = None
    """The time until the key expires, if this operation creates the key."""
    content_type: str | None = None
    """The media type of the value, if this operation creates the key."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """Write only if the key still has this version, given as a string or as the result of `get()`.

    With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist.
    """
    fence: Fence | Fencing | None = None
    """The fencing token of the write, given as a held lock, a won election or a `Fence`.

    A write with a fencing token fails if a later holder of the same lock has already used the key.
    """


class Touch(msgspec.Struct, frozen=True):
    """An operation that sets or removes the TTL of a key in a transaction, like `touch()`."""

    key: str
    """The key whose TTL is changed. If the key does not exist, the transaction fails with `NotFound`."""
    ttl: Duration | None
    """The time from now until the key expires. With `ttl=None`, the key never expires."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """Change the TTL only if the key still has this version, given as a string or as the result of `get()`.

    With `if_match="*"`, any existing value matches.
    """
    fence: Fence | Fencing | None = None
    """The fencing token of the write, given as a held lock, a won election or a `Fence`.

    A write with a fencing token fails if a later holder of the same lock has already used the key.
    """


class GetSet(msgspec.Struct, frozen=True):
    """An operation that writes a value and returns the previous one in a transaction, like `getset()`."""

    key: str
    """The key to write."""
    value: Data
    """The value, as bytes or as a str, which is stored as UTF-8. By default, a value can be at most 1 MiB."""
    ttl: Duration | None = None
    """The value's time to live, from 0.1 seconds to ten years. By default the value never expires."""
    content_type: str | None = None
    """The media type to store with the value. The default content type is "application/octet-stream"."""
    keep_ttl: bool = False
    """If True and the key exists, keep its expiry time and ignore `ttl`."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """Write only if the key still has this version, given as a string or as the result of `get()`.

    With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist.
    """
    fence: Fence | Fencing | None = None
    """The fencing token of the write, given as a held lock, a won election or a `Fence`.

    A write with a fencing token fails if a later holder of the same lock has already used the key.
    """


class Compare(msgspec.Struct, frozen=True):
    """A condition that must hold for a transaction to be applied.

    A `Compare` must set exactly one of `version`, `exists` and `value`.
    """

    key: str
    """The key to check."""
    version: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """The version that the key must have, given as a string or as the result of `get()`.

    With `version=None`, the key must not exist.
    """
    exists: bool | None = None
    """True if the key must exist, and False if it must not."""
    value: Data | None = None
    """The value that the key must have, as bytes or as a str."""


Operation = Put | Get | Delete
"""The operations that a batch accepts."""
AtomicUpdate = Incr | Append | Touch | GetSet
"""The operations whose effect or result depends on the key's current value."""
TxnStep = Operation | AtomicUpdate
"""The operations that a transaction accepts."""
LockInfos = list[LockInfo]
"""The result of locks(). The alias is needed because the name `list` is a method inside the client classes."""
