"""Background work that keeps the replicas of a partition identical and removes old tombstones.

The anti_entropy package finds and repairs keys that differ between replicas; start reading at anti_entropy/loop.py. The
tombstone_gc package purges tombstones once no older value can come back; its __init__.py explains the protocol.

Hinted handoff and read repair are in cluster/coordination. Recovery after state loss is in cluster/recovery.
"""
