"""The versions of the protocol between nodes.

Each version only adds messages, or adds fields at the end of existing messages, which older nodes ignore. A new message
is sent only to a peer that has announced a version that supports it.
"""

STATIC_MEMBERSHIP_PROTOCOL = 4
"""The oldest supported protocol version, in which the members of a cluster cannot change."""
REBALANCING_PROTOCOL = 5
"""The protocol version that adds membership changes and rebalancing."""
TRANSACTION_PROTOCOL = 6
"""The protocol version that adds atomic operations, transactions and watches."""
SNAPSHOT_PROTOCOL = 7
"""The protocol version that adds snapshots, traces and statistics."""
PRIORITY_LOCK_PROTOCOL = 8
"""The protocol version from which primaries respect the priority of a transaction."""
REQUEST_LOG_PROTOCOL = 9
"""The protocol version that adds request ids to writes and request logs to records (retries.py)."""
OUTCOME_LOOKUP_PROTOCOL = 10
"""The protocol version from which a weak read that finds an intent looks up the transaction's outcome, so that a
transaction may respond before it unlocks its keys. This version adds no message.
"""
LATEST_PROTOCOL = OUTCOME_LOOKUP_PROTOCOL
