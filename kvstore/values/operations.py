"""The operations and conditions of batches and transactions."""

from collections.abc import Mapping
from typing import Any

import msgspec

from kvstore.values.arguments import Data, Duration, Fence, Fencing
from kvstore.values.results import MaybeVersioned

__all__ = ["Append", "Compare", "Delete", "Get", "GetSet", "Incr", "Operation", "Patch", "Put", "Touch"]
"""The names that `import kvstore` offers."""


class Put(msgspec.Struct, frozen=True):
    """An operation that writes a value in a batch or a transaction, like `put()`."""

    key: str
    """The key to write."""
    value: Data
    """The value, as bytes or as a str, which is stored as UTF-8. By default, a value can be at most 1 MiB."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """The version that the key must have, as for `put()`."""
    create: bool = False
    """If True, write only if the key does not exist. `create` cannot be combined with `if_match`."""
    fence: Fence | Fencing | None = None
    """The fencing token to send, as for `put()`."""
    ttl: Duration | None = None
    """The value's time to live, as for `put()`."""
    content_type: str | None = None
    """The media type to store with the value, as for `put()`."""
    keep_ttl: bool = False
    """If True and the key exists, keep its expiry time and ignore `ttl`. A batch does not support `keep_ttl`."""


class Get(msgspec.Struct, frozen=True):
    """An operation that reads a key in a batch or a transaction, like `get()`."""

    key: str
    """The key to read."""
    fence: Fence | Fencing | None = None
    """The fencing token to send, as for `get()`."""


class Delete(msgspec.Struct, frozen=True):
    """An operation that deletes a key in a batch or a transaction, like `delete()`."""

    key: str
    """The key to delete."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """The version that the key must have, as for `put()`."""
    fence: Fence | Fencing | None = None
    """The fencing token to send, as for `put()`."""


class Incr(msgspec.Struct, frozen=True):
    """An operation that adds to a counter in a batch or a transaction, like `incr()`."""

    key: str
    """The key of the counter. A counter that does not exist yet starts at 0."""
    by: int = 1
    """The amount to add to the counter, which may be negative."""
    min: int | None = None
    """The lowest value that the counter may reach. Going below `min` fails with `OutOfRange`."""
    max: int | None = None
    """The highest value that the counter may reach. Going above `max` fails with `OutOfRange`."""
    ttl: Duration | None = None
    """The time until the key expires, as for `incr()`."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """The version that the key must have, as for `put()`."""
    fence: Fence | Fencing | None = None
    """The fencing token to send, as for `put()`."""


class Append(msgspec.Struct, frozen=True):
    """An operation that appends data to a value in a batch or a transaction, like `append()`."""

    key: str
    """The key, which is created if it does not exist."""
    value: Data
    """The data to append, as bytes or as a str, which is stored as UTF-8."""
    ttl: Duration | None = None
    """The time until the key expires, as for `append()`."""
    content_type: str | None = None
    """The media type of the value, as for `append()`."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """The version that the key must have, as for `put()`."""
    fence: Fence | Fencing | None = None
    """The fencing token to send, as for `put()`."""


class Patch(msgspec.Struct, frozen=True):
    """An operation that changes some fields of a JSON document in a batch or a transaction, like `patch()`."""

    key: str
    """The key of the document, which is created if it does not exist."""
    value: Mapping[str, Any] | Data
    """The JSON merge patch, as a dict or as JSON text."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """The version that the key must have, as for `put()`."""
    fence: Fence | Fencing | None = None
    """The fencing token to send, as for `put()`."""


class Touch(msgspec.Struct, frozen=True):
    """An operation that sets or removes the TTL of a key in a transaction, like `touch()`."""

    key: str
    """The key whose TTL is changed. If the key does not exist, the transaction fails with `NotFound`."""
    ttl: Duration | None
    """The time from now until the key expires. With `ttl=None`, the key never expires."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """The version that the key must have, as for `put()`."""
    fence: Fence | Fencing | None = None
    """The fencing token to send, as for `put()`."""


class GetSet(msgspec.Struct, frozen=True):
    """An operation that writes a value and returns the previous one in a transaction, like `getset()`."""

    key: str
    """The key to write."""
    value: Data
    """The value, as bytes or as a str, which is stored as UTF-8. By default, a value can be at most 1 MiB."""
    ttl: Duration | None = None
    """The value's time to live, as for `put()`."""
    content_type: str | None = None
    """The media type to store with the value, as for `put()`."""
    keep_ttl: bool = False
    """If True and the key exists, keep its expiry time and ignore `ttl`."""
    if_match: MaybeVersioned | str | msgspec.UnsetType = msgspec.UNSET
    """The version that the key must have, as for `put()`."""
    fence: Fence | Fencing | None = None
    """The fencing token to send, as for `put()`."""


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
"""The operations that read or replace a whole value."""
PartialUpdate = Incr | Append | Patch
"""The operations that change part of a value, and also work at the weak and eventual levels."""
BatchStep = Operation | PartialUpdate
"""The operations that a batch accepts."""
AtomicUpdate = PartialUpdate | Touch | GetSet
"""The operations whose effect or result depends on the key's current value."""
TxnStep = Operation | AtomicUpdate
"""The operations that a transaction accepts."""
