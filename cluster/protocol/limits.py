"""Size limits on replies between nodes, which both the replica and the network layer rely on."""

SCAN_VALUE_BYTES_MAX = 4 * 1024 * 1024
"""The limit on the total value size in one page of a key scan, so that the page fits in one network frame."""
LACKING_KEYS_MAX = 257
"""The most keys with deferred or displaced writes that one reply names. A listing reads one fewer for each block, so it
never passes a key that was left out.
"""
