"""The keyword arguments that the overloads of a client method share.

The overloads tell a type checker how a result depends on the arguments, for example that a listing with `values=True`
has no entry without a value. Each class lists the arguments of one method that do not affect its result's type.
"""

from typing import TypedDict

from msgspec import UnsetType

from kvstore.values import Consistency, Count, Duration, Fence, Fencing, MaybeVersioned


class TxnOptions(TypedDict, total=False):
    w: Count | None
    idempotency_key: str | None
    timeout: Duration | None


class BatchOptions(TxnOptions, total=False):
    consistency: Consistency | None
    r: Count | None
    max_staleness: Duration | None


class ListingOptions(TypedDict, total=False):
    after: str | None
    limit: int | None
    start: str | None
    end: str | None
    reverse: bool
    snapshot: bool
    consistency: Consistency | None
    r: Count | None
    timeout: Duration | None


class WatchOptions(TypedDict, total=False):
    key: str | None
    initial: bool
    snapshot: bool
    after: str | None
    max_outage: Duration | None


class PatchOptions(TxnOptions, total=False):
    if_match: MaybeVersioned | str | UnsetType
    fence: Fence | Fencing | None
    consistency: Consistency | None
