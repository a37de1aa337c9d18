"""Anti-entropy, in which replicas compare hash trees and repair the keys that differ with ordinary accepts.

Start reading at loop.py, which schedules the comparisons. comparison.py finds the keys that differ, using the pure
functions in differences.py, and reconciler.py repairs those keys. peer_session.py sends the requests, and stats.py
holds the counters for the status page and the metrics.
"""
