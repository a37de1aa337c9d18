"""This node's replica, which applies the Paxos acceptor's decisions to the record cache and to the disk.

Start with replica.py, which handles reads, prepares and accepts. states.py keeps the cache, the next group commit and
the hash trees consistent with each other. barriers.py, watermarks.py, partition_operations.py and purging.py support
tombstone garbage collection. space_budget.py keeps values from filling the disk completely. leaf_trust.py keeps
the rows of a lost page from voting.
"""
