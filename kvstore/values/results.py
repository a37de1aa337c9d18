"""The results of client calls: values, receipts, listings, and the state of locks, votes and elections."""

from typing import TYPE_CHECKING, Any

import msgspec

from kvstore.values.json_decoding import ANY_JSON, decode_json


class Receipt(msgspec.Struct, frozen=True):
    """Describes how a request was served: at which consistency level, and by which replicas."""

    level: str | None = None
    """The consistency level at which the request was served, or "bounded" for a read with `max_staleness`."""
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
    """For a weak or eventual read, the age of the version in seconds. A strong write can be a minute younger.

    For a read with `max_staleness`, the proven age: the result reflects every strong write that was acknowledged more
    than this many seconds before the read.
    """
    hinted: bool = False
    """True if the node that received the write stored it as a hint, to deliver to the key's replicas later."""
    estimate: bool = False
    """True if the result includes a weak increment or append that was still waiting, so its version is provisional."""
    deferred: bool = False
    """True if fewer replicas than a majority have stored the write, and have yet to pass it through a quorum."""
    unreplicated: bool = False
    """True if an eventual write reached no replica, so that every read can miss it until it has been delivered."""
    site: str | None = None
    """For a request with `r="local"` or `w="local"` in a cluster with sites, the site whose replicas counted."""


class Value(msgspec.Struct, frozen=True):
    """The value of a key with its version and metadata, as returned by `get()`."""

    key: str
    """The key that was read."""
    value: bytes
    """The stored bytes."""
    version: str
    """The version of the write that stored the value. Pass it as `if_match` to write only if the key is unchanged.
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

    def json[Decoded = Any](self, type: type[Decoded] = ANY_JSON) -> Decoded:
        """Decode the value as JSON.

        Args:
            type: The type of the result, as for `get_json()`.

        Returns:
            The decoded data.

        Raises:
            ValueError: The value is not valid JSON, or does not have the type.
        """
        return decode_json(self.key, self.value, type)


class LowerBound(int):
    """A count that may be too low. `delete_prefix()` returns one if a failed request may have deleted further keys."""

    __slots__ = ()
    __str__ = int.__repr__

    def __repr__(self) -> str:
        return f"LowerBound({self})"


class Written(msgspec.Struct, frozen=True, dict=True):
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

    def json[Decoded = Any](self, type: type[Decoded] = ANY_JSON) -> Decoded:
        """Decode the value as JSON.

        Args:
            type: The type of the result, as for `get_json()`.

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
    stuck: bool = False
    """True if the holder has missed its renewal and keeps a client waiting. Only a node reports this."""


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
    """The result of a vote, as returned by `vote()` and `vote_result()`."""

    name: str
    """The name of the vote."""
    winner: str
    """The candidate that won the vote."""
    value: Any
    """The JSON value that was proposed with the winning candidate."""
    is_new: bool
    """True if this call decided the vote.

    It is always False in the result of `vote_result()`.
    """
    decided_at: str | None = None
    """The time at which the vote was decided, as an RFC 3339 timestamp in UTC."""
    expires_at: str | None = None
    """The time at which the decision expires, in the same format, or None if it is permanent."""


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
LockInfos = list[LockInfo]
"""The result of locks(). The alias is needed because the name `list` is a method inside the client classes."""
