"""Generates idempotency keys that tell how long their records last, so that a later retry can be refused.

A missing record means "not applied" only while the record of an earlier attempt would still exist. On a cluster, a key
therefore carries its creation time. On an engine such as etcd, it names the lease of its record.
"""

import os
import re

from kvstore.api.idempotency import request_ids
from kvstore.api.paths import GENERATED_KEY_PREFIX

_RANDOM_PART = re.escape(GENERATED_KEY_PREFIX) + "[0-9a-f]{32}"
_DATED_KEY = re.compile(_RANDOM_PART + "-(?:at|from)-([0-9a-f]{1,15})")
_LEASED_KEY = re.compile(_RANDOM_PART + "-lease-(-?[0-9a-f]+)")


def random_key() -> str:
    return GENERATED_KEY_PREFIX + os.urandom(16).hex()


def dated_key(created_ms: int) -> str:
    """Return a new key with a time from any clock. Unlike request_ids.with_creation_time(), it moves no ballot."""
    return f"{random_key()}-from-{max(created_ms, 0):x}"


def time_of(key: str) -> int | None:
    """Return the time in a dated key or a request id, or None for any other key."""
    if dated := _DATED_KEY.fullmatch(key):
        return int(dated[1], 16)
    request_id = request_ids.parse(key, 0)
    return None if request_id is None else request_id.created_ms


def leased_key(lease: int) -> str:
    return f"{random_key()}-lease-{lease:x}"


def lease_of(key: str) -> int:
    """Return the lease that leased_key() has put into a key, or 0."""
    return int(leased[1], 16) if (leased := _LEASED_KEY.fullmatch(key)) else 0
