"""Monitors that set a node's health flags when its machine has a problem.

disk.py makes the node read-only when its disk is full or its database is locked. clock_skew.py stops writes when the
node's wall clock is wrong. sickness.py makes the node step aside when its disk or its process is slow.
"""
