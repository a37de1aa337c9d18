"""The versions of the protocol between nodes."""

STATIC_MEMBERSHIP_PROTOCOL = 4
REBALANCING_PROTOCOL = 5
TRANSACTION_PROTOCOL = 6
SNAPSHOT_PROTOCOL = 7
PRIORITY_LOCK_PROTOCOL = 8
"""Versions of all this: with fixed members; with members that change; with edits, transactions and watches; with
snapshots, traces and statistics; with primaries that heed a transaction's precedence. Each only adds messages, and
fields at the end of others, which older nodes pass over; its messages go only to who has said that he speaks it."""
REQUEST_LOG_PROTOCOL = 9
"""Records have request logs, and puts and edits can have request ids (retries.py)."""
OUTCOME_LOOKUP_PROTOCOL = 10
"""Weak reads look up the verdict of an intent, so a transaction may respond before it unlocks. It adds no message."""
LATEST_PROTOCOL = OUTCOME_LOOKUP_PROTOCOL
