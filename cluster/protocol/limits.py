"""Size limits on replies between nodes, which both the replica and the peer link rely on."""

SCAN_VALUE_BYTES_MAX = 4 * 1024 * 1024
"""The most bytes of values in one page of a scan, so that a page fits into a frame of the peer link."""
