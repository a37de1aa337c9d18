"""The fencing tokens of a key, as a mapping from lock name to the highest token seen for that lock.

The only operation is a merge that takes the maximum for each lock. Merging is commutative and idempotent, so all
replicas converge regardless of the order or repetition of messages.
"""

from collections.abc import Mapping
from hashlib import blake2b

import msgspec

Fences = dict[str, int]

DIGEST_BYTES = 8
_pack = msgspec.msgpack.Encoder().encode
unpack_fences = msgspec.msgpack.Decoder(Fences).decode
"""Decodes the result of pack_fences(). It raises msgspec.MsgspecError for invalid bytes."""


def merge_fences(current: Fences | None, incoming: Fences | None) -> Fences | None:
    """Return the higher fencing token for each lock. Return `current` itself if `incoming` raises no token."""
    if not incoming:
        return current
    if not current:
        return incoming
    higher = {lock: number for lock, number in incoming.items() if number > current.get(lock, -1)}
    return current | higher if higher else current


def pack_fences(fences: Mapping[str, int]) -> bytes:
    """Encode fencing tokens for the database. Equal mappings always produce equal bytes."""
    return _pack(dict(sorted(fences.items())))


def fences_digest(fences: Mapping[str, int] | None) -> int:
    """Return a 64-bit digest by which replicas compare a key's fencing tokens, or 0 if there are no tokens."""
    return packed_fences_digest(pack_fences(fences)) if fences else 0


def packed_fences_digest(packed: bytes) -> int:
    """Return the 64-bit digest of fencing tokens that are already encoded."""
    return int.from_bytes(blake2b(packed, digest_size=DIGEST_BYTES).digest(), "big") or 1
