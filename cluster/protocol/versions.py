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
"""The protocol version from which each key remembers recent request ids, which makes writes safe to retry (retries.py).
"""
OUTCOME_LOOKUP_PROTOCOL = 10
"""The protocol version from which a transaction may respond to its client before it unlocks its keys. From this
version, a weak read of a locked key looks up whether the transaction has committed. The version adds no message.
"""
RANGE_PROTOCOL = 11
"""The protocol version that adds reading key ranges in blocks, and comparing them by digest."""
EARLY_REPLY_PROTOCOL = 12
"""The protocol version that adds early replies. A node gets one only if its request names a witness."""
FIRST_BALLOT_PROTOCOL = 13
"""The protocol version from which nodes leave the lowest ballot of a transaction record to its owner."""
JOINT_CONFIRMATION_PROTOCOL = 13
"""The protocol version from which a primary can confirm the keys of a transaction before it commits it."""
LISTING_SNAPSHOT_PROTOCOL = 13
"""The protocol version that adds listings of one moment: marking, sealing and reading a range, and holding writes."""
POLICY_PROTOCOL = 14
"""The protocol version from which nodes enforce the policies of prefixes and the rate limits of tokens."""
HISTORY_PAGES_PROTOCOL = 15
"""The protocol version from which nodes keep the pages of a long history. The version adds no message."""
PARTITION_PROTOCOL = 16
"""The protocol version from which nodes relay requests, report their undelivered weak writes in heartbeats, and compare
hash trees with short checksums and long ranges of leaves."""
BATCH_PROTOCOL = 16
"""The protocol version from which a primary can add the new value to an intent, as a batch of transactions needs."""
TOKEN_ROTATION_PROTOCOL = 17
"""The protocol version from which nodes revoke all secrets of an access token together. The version adds no message."""
FORGETTING_PROTOCOL = 18
"""The protocol version from which nodes purge tombstones with fencing tokens, and list the locks that are held."""
RETIRED_RUNS_PROTOCOL = 18
"""The protocol version from which nodes report the runs in their outboxes, and expect markers to be deleted."""
QUOTA_PROTOCOL = 18
"""The protocol version from which nodes enforce quotas, and report their usage to each other."""
USAGE_PROTOCOL = 18
"""The protocol version that adds reading the sizes of rows."""
WATCH_PROGRESS_PROTOCOL = 19
"""The protocol version that adds progress requests for watches."""
OBSERVER_PROTOCOL = 19
"""The protocol version from which nodes report new leaders to the nodes that have observers of an election."""
MERGING_PROTOCOL = 20
"""The protocol version from which recovering replicas serve each other in a forced recovery. It adds no message."""
PROBLEMS_PROTOCOL = 20
"""The protocol version from which nodes can send a report of their problems with their statistics."""
OVERLAP_PROTOCOL = 21
"""The protocol version from which replicas show their deferred and displaced writes to reads that ask for them."""
POLICY_LEASE_PROTOCOL = 21
"""The protocol version from which a node begins a strong write only if it knows that its policies are current."""
UNVERIFIED_MERGING_PROTOCOL = 21
"""The protocol version from which an unverified member merges its data in a forced recovery. It adds no message."""
PREVIOUS_PROTOCOL = 21
"""The protocol of release 0.6.0, which is the oldest that a peer may run."""
LATEST_PROTOCOL = OVERLAP_PROTOCOL
