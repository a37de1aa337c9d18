"""The size and time limits of one request, which are the same for a cluster, a file and an engine such as etcd.

The limits on keys, lock names and leases are in cluster/model.
"""

VALUE_BYTES_MAX = 1 << 20
"""The default size limit of a value. A node's `--value-bytes-max` setting overrides it."""
VALUE_BYTES_CEILING = 16 << 20
"""The highest allowed `--value-bytes-max`. A value goes to a replica in one message, which delays other requests."""
TTL_S_MIN = 0.1
"""The shortest TTL. With a shorter one, the value would often expire before the client gets the write's response."""
TTL_S_MAX = 315_360_000.0
"""The longest TTL, ten years. A longer one is probably a mistake."""
STALENESS_S_MAX = 86_400.0
"""The longest bound on the staleness of a read, one day. A node can keep a deleted value in memory for that long."""
DEFAULT_CONTENT_TYPE = "application/octet-stream"
"""The content type of a value that is written without one."""
CONTENT_TYPE_CHARACTERS_MAX = 256
"""The maximum length of a content type. It is short, because it is stored with each value and sent with each read."""
LIST_LIMIT_MAX = 1_000
"""The most keys in one page of a listing. A node merges the pages of several replicas in memory."""
PREFIX_DELETE_TIMEOUTS = 2
"""A request of a prefix delete ends within this many timeouts: one to find its last page, and one to delete it."""
OPERATIONS_MAX = 1_000
"""The most operations in one batch, and the most comparisons and operations together in one transaction."""
BATCH_BYTES_MAX = 16 << 20
"""The maximum total size of the values that one batch or transaction sends, and also of those that it returns."""
BATCH_BODY_BYTES_MAX = 6 * BATCH_BYTES_MAX + (8 << 20)
"""The maximum size of the JSON body of a batch or a transaction. JSON escapes can take six bytes per byte of data."""
TRANSACTION_APPENDED_BYTES_MAX = 1 << 30
"""The most bytes that the appends of one transaction may copy.

Each append copies its whole value, blocking the node.
"""
TRANSACTION_KEYS_MAX = 100
"""The most keys that one transaction may change. Each of these keys stays locked until the transaction ends.

A transaction may compare and read more keys, up to OPERATIONS_MAX.
"""
TOKEN_CHARACTERS_MAX = 256
"""The maximum length of a lock token. Generated tokens are much shorter, so a longer one is rejected unchecked."""
FENCE_MAX = (1 << 63) - 1
"""The largest fencing token, which is the largest signed 64-bit integer."""
PARTITIONS_MAX = 4_096
"""The most partitions that a cluster can have. Every node keeps the replica set of each partition in memory."""
