"""The rules that let a read find every acknowledged put or delete if R + W > N.

Overlapping quorums guarantee that one of the R replicas has acknowledged the write. Its record alone does not show a
weak write, though. The replica may have deferred the write, or a strong proposal may have displaced it, and an older
value may have the higher ballot because it was proposed again or got a new TTL. Three rules close these gaps:

1. A replica's reply to a read includes its newest displaced write of the key. That may be a deferred write. A strong
   read would have to wait for its merge, so it asks for one only if their quorums overlap (`must_find_deferred`).
2. A replica keeps such a write until its own record shows it, and not only until a majority has committed it. A read
   can ask the other replicas before that commit, and this one afterwards.
3. A read compares each weak write in the replies with its result by version, as a merge would (reader.py).
"""

from collections.abc import Iterable

from kvstore.cluster.model.changes import Merge
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.acceptor import ballot_in
from kvstore.cluster.protocol.messages.replication import RecordReply
from kvstore.storage.record import Record, is_intent


def must_find_deferred(needed: int, n: int) -> bool:
    """Return True if a read of `needed` replicas overlaps a write below a majority, which may be deferred."""
    return needed + max(majority(n) - 1, 1) > n


def lacks(record: Record | None, write: Record) -> bool:
    """Return True unless the record reflects the weak write or a newer one. An intent may still be rolled back."""
    return record is None or is_intent(record) or not Merge(write).is_superseded_by(record)


def newest_lacking(record: Record | None, replies: Iterable[RecordReply]) -> Record | None:
    """Return the newest weak write in the replies if `record` lacks it, and otherwise None."""
    newest = None
    for reply in replies:
        for write in (reply.record, reply.displaced):
            if write is not None and write.weak and (newest is None or write.version > newest.version):
                newest = write
    return newest if newest is not None and lacks(record, newest) else None


def may_forget(own: Record | None, version: int, committed_ballot: int) -> bool:
    """Return True if a replica whose record is `own` may delete its displaced write of this version.

    A majority must have committed the write or a newer one under `committed_ballot`. A strong record with a lower
    ballot is not enough even if it is newer, because an older value can still replace it.
    """
    return ballot_in(own) >= committed_ballot or holds_weak(own, version)


def holds_weak(own: Record | None, version: int) -> bool:
    """Return True if the record is the weak write of this version or a newer one. It is saved if it is displaced."""
    return own is not None and own.weak and own.version >= version
