"""What one request may have, the same over HTTP and over a file. Of keys, names and locks: kvstore/cluster."""

from __future__ import annotations

VALUE_BYTES_MAX = 1 << 20
"""Of a value, where nobody has set another limit."""
TTL_S_MIN = 0.1
"""Less than that would often be over before the answer to the write is there."""
TTL_S_MAX = 315_360_000.0
"""Ten years; a moment further away is more likely a slip than a wish."""
DEFAULT_CONTENT_TYPE = "application/octet-stream"
"""Of a value that is given none."""
CONTENT_TYPE_CHARACTERS_MAX = 256
"""It is kept beside every value and sent with every read of it."""
LIST_LIMIT_MAX = 1_000
"""A page is merged in memory from as many replicas as are asked."""
OPERATIONS_MAX = 1_000
BATCH_BYTES_MAX = 16 << 20
"""With OPERATIONS_MAX: what one batch may take of memory and time; of what it reads as much again."""
TRANSACTION_KEYS_MAX = 100
"""That one changes. All are held until its end; it may compare and read more, up to OPERATIONS_MAX."""
TOKEN_CHARACTERS_MAX = 256
"""Ours have 32; a longer one is none of ours, and not worth more of a look."""
FENCE_MAX = (1 << 63) - 1
