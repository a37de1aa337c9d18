"""How a primary asks its clients to spread their writes over the other replicas."""

BUSY = "KV-Busy"
"""The response header of a node that is the one primary of a replica set, while it proposes many writes at once."""
