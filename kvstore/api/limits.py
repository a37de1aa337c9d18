"""What one request may have, the same over HTTP and over a file. Of keys, names and locks: kvstore/cluster."""

from __future__ import annotations

VALUE_BYTES_MAX = 1 << 20
"""Of a value, where nobody has set another limit."""
VALUE_BYTES_CEILING = 16 << 20
"""A value travels whole, in one frame to each replica: beyond this one request would hold up all others."""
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
"""The bytes of values that one batch or transaction may contain, and also the bytes of values that it may return."""
BATCH_BODY_BYTES_MAX = 6 * BATCH_BYTES_MAX + (8 << 20)
"""The JSON body of a batch or a transaction. An escape takes up to six bytes for each byte of a value or a key."""
TRANSACTION_STORED_BYTES_MAX = 32 << 20
"""The current values of all keys that one transaction names. A node holds several copies of them while it runs."""
TRANSACTION_APPENDED_BYTES_MAX = 1 << 30
"""The sizes of the values after each append of one transaction, added up. Copying them blocks the node."""
TRANSACTION_KEYS_MAX = 100
"""That one changes. All are held until its end; it may compare and read more, up to OPERATIONS_MAX."""
TOKEN_CHARACTERS_MAX = 256
"""Ours have 32; a longer one is none of ours, and not worth more of a look."""
FENCE_MAX = (1 << 63) - 1
PARTITIONS_MAX = 4_096
"""The most partitions that a cluster can have. Every node keeps the replica set of each partition in memory."""
