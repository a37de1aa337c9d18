"""The bodies of POST /v1/watch/compare. cluster/model/key_digests.py defines the hashes in them."""

from collections.abc import Iterable
from itertools import pairwise
from typing import Annotated, Literal

from msgspec import Meta, Struct

from kvstore.cluster.model.key_digests import BUCKETS, unpack

FINGERPRINTS_MAX = 16_384
"""A request with this many stays far below the body limit of common proxies."""
BODY_BYTES_MAX = 256 << 10
"""Enough for the most fingerprints and ranges."""

_Bound = Annotated[int, Meta(ge=0, le=BUCKETS)]
BucketRange = Annotated[list[_Bound], Meta(min_length=2, max_length=2)]


class CompareBody(Struct, forbid_unknown_fields=True, omit_defaults=True):
    digests: Annotated[
        bytes, Meta(description="Your digests of 1, 2, 4 and so on up to 1,024 equal ranges that cover all buckets.")
    ] = b""
    ranges: Annotated[
        list[BucketRange],
        Meta(description="Instead of `digests`, ascending ranges of buckets to fetch. Each excludes its end."),
    ] = []
    fingerprints: Annotated[bytes, Meta(description="The fingerprints of your keys in `ranges`.")] = b""

    def __post_init__(self) -> None:
        unpack(self.fingerprints)
        if bool(self.digests) == bool(self.ranges):
            raise ValueError("exactly one of `digests` and `ranges` is required")
        if self.digests and BUCKETS % len(unpack(self.digests)):
            raise ValueError(f"the number of `digests` must be a power of two up to {BUCKETS}")
        if any(low > high for low, high in pairwise(bound for bounds in self.ranges for bound in bounds)):
            raise ValueError("`ranges` must be ascending and must not overlap")


class ChangedKey(Struct, gc=False):
    key: str
    version: str
    value_base64: bytes


class Comparison(Struct, omit_defaults=True):
    state: Literal["compared", "loading", "declined"]
    ranges: list[BucketRange] = []
    """The buckets that the client still has to fetch."""
    changed: list[ChangedKey] = []
    outdated: bytes = b""
    """The client's fingerprints of values that were replaced or removed."""


def buckets_in(ranges: Iterable[BucketRange]) -> list[int]:
    return [bucket for start, end in ranges for bucket in range(start, end)]


def ranges_of(buckets: Iterable[int]) -> list[BucketRange]:
    ranges: list[BucketRange] = []
    for bucket in buckets:
        if ranges and ranges[-1][1] == bucket:
            ranges[-1][1] += 1
        else:
            ranges.append([bucket, bucket + 1])
    return ranges
