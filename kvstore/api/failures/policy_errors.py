"""The errors for writes that the history or the size limit of a policy forbids. Each names the policy's prefix."""

from typing import Any

from kvstore.errors import BadRequest, TooLarge


def history_needs_strong_error(prefix: bytes) -> BadRequest:
    detail = (
        f"Invalid consistency: the policy of the prefix {prefix.decode()!r} keeps the history of its keys, so they "
        "accept only strong writes; nothing was written."
    )
    return BadRequest(detail, code="bad-parameter", parameter="consistency", policy=prefix.decode())


def size_limit_error(prefix: bytes, key: bytes, limit: int, /, **location: Any) -> TooLarge:
    detail = (
        f"Value too large: the policy of the prefix {prefix.decode()!r} limits {key.decode()!r:.80} to {limit:,} "
        "bytes. Nothing was written."
    )
    return TooLarge(detail, limit=limit, policy=prefix.decode(), **location)
