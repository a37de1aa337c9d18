"""Tracks which nodes are members of the cluster, which partitions they hold, and whether they are alive and healthy.

This package does no I/O. Start with topology.py. epochs.py computes the topologies that a membership change passes
through, and health.py decides which nodes can serve reads and writes. directory_state.py owns the stored entries that
say whether a data directory may vote.
"""
