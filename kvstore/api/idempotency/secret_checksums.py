"""Writes a checksum of the access token's secret into a generated idempotency key, and verifies it before a retry.

Nodes find the record of a generated key only under the secret of its first attempt, so a retry with another secret
would be applied again. The key itself carries the checksum, because another process may make the retry.

The last 12 of the key's 32 random digits become a marker and the checksum, so nodes of every release can parse the key.
"""

from hashlib import blake2b

from kvstore.api.paths import GENERATED_KEY_PREFIX, is_generated_key

OTHER_SECRET = (
    "Outcome unknown: the first write with this idempotency key had another access token, or was sent before the token "
    "was rotated. The retry was refused, because it could apply the write twice. Repeat it with the earlier secret."
)
_MARKER = "5ec0"
"""Tells a key with a checksum from a generated key without one, such as that of another kind of store."""
_RANDOM_END = len(GENERATED_KEY_PREFIX) + 20
_CHECKSUM_END = len(GENERATED_KEY_PREFIX) + 32


def with_checksum(generated_key: str, secret: str) -> str:
    """Return the key with the checksum of this secret, which replaces any earlier checksum."""
    random_part = generated_key[:_RANDOM_END]
    checksum = blake2b(f"{random_part}{secret}".encode("utf-8", "replace"), digest_size=4).hexdigest()
    return f"{random_part}{_MARKER}{checksum}{generated_key[_CHECKSUM_END:]}"


def belongs_to_other_secret(key: str, secret: str) -> bool:
    """Return True if an idempotency key other than a request id has the checksum of a different secret."""
    return is_generated_key(key) and key.startswith(_MARKER, _RANDOM_END) and with_checksum(key, secret) != key
