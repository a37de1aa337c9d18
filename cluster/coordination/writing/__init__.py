"""The write path, from the coordinator to the replicas.

A strong write is forwarded to the primary of its key (forwarding.py), which queues and proposes it. Start reading at
primary.py. Weak and eventual writes go directly to the replicas (weak_writes.py). Both kinds share messages with
other writes where they can (rounds.py).
"""
