"""Size limits on replies between nodes, which both the replica and the network layer rely on."""

SCAN_VALUE_BYTES_MAX = 4 * 1024 * 1024
"""The limit on the total value size in one page of a key scan, so that the page fits in one network frame."""
