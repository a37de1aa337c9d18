"""Measures the recent performance of each member and finds slow members, for GET /v1/stats and `kvstore top`.

node_stats.py measures one node, collector.py gathers the measurements of all members, and slow_node.py evaluates them.
disk_timing.py times the disk, and recent_traffic.py keeps the last 15 minutes of traffic for the console's charts.
"""
