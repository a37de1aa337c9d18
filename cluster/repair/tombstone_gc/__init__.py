"""Tombstone garbage collection (GC), which purges a tombstone once no older value of its key can come back.

Start reading at collector.py, which drives the steps below. participant.py is each member's side of those steps, and
safe_watermark.py has the pure rules.

For each partition, the first healthy replica raises the GC watermark to a ballot T. T is so old that almost no running
operation is as old. There are four steps:

1. Raise a barrier, on all members. No member issues a ballot at or below T any more, and none may hold a hint, a
   displaced write or a running weak write that old. A member that accepts or stores such a write breaks its barrier.
2. Compare, on all replicas. No key that differs may have a version at or below T on any replica.
3. Confirm, on all members. No barrier may be broken. Each replica commits its barrier, and from then on rejects accepts
   at or below T.
4. Purge, on all replicas. T is written to disk first. Then the tombstones, expired values and promises without a record
   up to T are deleted, and finally the committed barrier is removed. Only a replica with a committed barrier purges.

From then on, an absent key counts as having promise T and version T. It is still not a record, so it never wins over
one.

A row with fencing tokens needs two more steps. Before step 1, the tokens that it refuses are retired (fences.py). In
step 1, each member finishes the proposals that may not know that (coordination/fencing/fence_guard.py).

Each step prevents a specific fault:

- If a replica had simply missed a value, its absent key with version T would outvote that value. The comparison rules
  that out. It checks versions and not ballots, because a weak write may have been re-proposed under a newer ballot.
- A displaced write on any member would count as superseded by T, although nothing ever replaced it.
- If two replicas accepted a late delete after the comparison, both would purge it, and the value on the third replica
  would come back. The open barrier detects such a delete, and the committed barrier rejects it.
- If the watermark were not on disk before the first row is deleted, a late accept could bring the value back.

Failures along the way are handled as follows:

- While a member is down or unhealthy, the watermark is not raised. Expired values then become tombstones instead
  (expired_values.py).
- A member that restarts loses its barriers, and with them its confirmation. It may adopt the watermark from other
  replicas, but keeps its tombstones until the next watermark, because it may have accepted old writes in between.
- If two nodes raise the watermark at once, the later barrier replaces the earlier one, whose confirmation then fails.
- If the node that raises the watermark dies partway, the other replicas learn the higher watermark from anti-entropy,
  and then purge.
- If a read finds a tombstone on one replica that the others have purged, it may propose the tombstone again. A later
  watermark purges it.
"""
