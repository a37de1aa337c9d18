"""Formats and parses request ids, which a client sends in the Idempotency-Key header.

cluster/protocol/writes/retries.py explains how a request id makes a write safe to retry.
"""

import re

from kvstore.api.paths import GENERATED_KEY_PREFIX
from kvstore.storage.ballot import EPOCH_MS
from kvstore.storage.request_log import RequestId

PREFIX = f"{GENERATED_KEY_PREFIX}id-"
LOGGED = "logged"
"""The value of the `idempotency` query parameter when the Idempotency-Key header holds a generated request id."""
CLUSTER_TIME = "KV-Time"
"""The response header with the node's clock in Unix milliseconds, from which a client dates its request ids."""
REQUEST_ID_NAMES = {"put": "set", "delete": "set", "incr": "add"}
"""The operations that have another name in the checksum of a request id. Replicas store it, so never change them."""
_FIELDS = re.compile(re.escape(PREFIX) + "-".join(["([0-9a-f]{1,15})"] * 4))
_DATED_KEY = re.compile(re.escape(GENERATED_KEY_PREFIX) + "[0-9a-f]{32}-at-([0-9a-f]{1,15})")
_UUID7 = re.compile("[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}", re.IGNORECASE | re.ASCII)
UUID_LEAD_MS = 50
"""A UUID counts as created this long before its time, so that a client whose clock is slightly ahead need not wait."""
_HEXADECIMAL = (16, 16, 16, 16)
_CREATED_MS = range(EPOCH_MS + 1, EPOCH_MS + (1 << 40))


def to_idempotency_key(client: int, number: int, created_ms: int, finished_below: int) -> str:
    """Return the idempotency key that encodes the fields of a RequestId."""
    return f"{PREFIX}{client:x}-{number:x}-{created_ms:x}-{finished_below:x}"


def with_creation_time(generated_key: str, created_ms: int) -> str:
    """Add the cluster's time to a transaction's generated idempotency key, which also bounds its record's ballots."""
    return f"{generated_key}-at-{created_ms:x}"


def creation_time_of(key: str) -> int:
    """Return the time that with_creation_time() has added to an idempotency key, or 0."""
    created_ms = int(dated[1], 16) if (dated := _DATED_KEY.fullmatch(key)) else 0
    return created_ms if created_ms in _CREATED_MS else 0


def parse(text: str, checksum: int) -> RequestId | None:
    """Return the request id that an idempotency key encodes, or None if the key is an ordinary idempotency key."""
    if (fields := _FIELDS.fullmatch(text)) is None:
        return None
    client, number, created_ms, finished_below = map(int, fields.groups(), _HEXADECIMAL, strict=False)
    is_valid = created_ms in _CREATED_MS and finished_below <= number
    return RequestId(client, number, created_ms, finished_below, checksum) if is_valid else None


def is_uuid7(text: str) -> bool:
    return _UUID7.fullmatch(text) is not None


def from_uuid7(text: str, checksum: int) -> RequestId:
    """Return the request id for a version 7 UUID (RFC 9562). Replicas store it, so never change the mapping.

    The client and the number together hold all bits that can differ, because a generator may fill the random bits with
    a counter that starts again in each millisecond. No client of the Python format has bit 62 set.
    """
    bits = int(text.replace("-", ""), 16)
    unix_ms = bits >> 80
    client, number = 1 << 62 | bits & (1 << 62) - 1, unix_ms << 12 | bits >> 64 & 0xFFF
    return RequestId(client, number, unix_ms - UUID_LEAD_MS, 0, checksum)
