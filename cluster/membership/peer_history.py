"""What this node remembers of the other members, so that one that lost its memory can be told.

Of each member: the folder it works on (its incarnation), the highest commit sequence that was heard from it, and the
run of its process that said so (its boot, a number drawn at each start). Only what a full member says is remembered:
one that is unverified or recovering must not overwrite what it is to be measured by. Of one that recovers it is
remembered that it does: it votes for the partitions that it has done, so any folder that comes after it, even the one
that was remembered before, has missed something, until a run has recovered to the end.

Of a member of which nothing is remembered it is noted, too, that it asked, and on which folder: with the answer it may
begin to vote, and the next one to ask on another folder must hear of it. That hides nothing, for there is nothing to be
measured by.

A member that starts is told what was remembered *before* that run, however often it asks: what it said of itself
meanwhile can't count against it, nor hide what it had forgotten. If another run of the same member came after its own,
it is told that it is superseded: two processes work on copies of one folder.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from msgspec import structs

from kvstore.cluster.protocol.heartbeat_messages import RememberedState

PEERS = "peers"
"""The fact under which this is on disk."""
PERSIST_AFTER_COMMITS = 16
"""Commits by which a member must have grown to be written down again. Writing is a commit too, which the others hear
of: with this, idle nodes come to rest, since each write answers at least so many commits of somebody else."""


class PeerRun(msgspec.Struct, frozen=True, array_like=True):
    """One run of a member's process, as it was heard."""

    incarnation: str
    boot: int
    commit_sequence: int
    is_recovering: bool = False
    """It had lost its memory, and was heard last while it learned it anew: incarnation and sequence are of the full run
    before it, empty where none was heard."""
    has_only_asked: bool = False
    """It was not heard yet as a full member: it has asked what is remembered of it, and that was nothing. It may be
    full by now, so another folder has missed what it voted for; its sequence, 0, says nothing."""

    @property
    def is_full(self) -> bool:
        """Whether it was heard last as a full member."""
        return not (self.is_recovering or self.has_only_asked)


class PeerRecord(msgspec.Struct, frozen=True, array_like=True):
    """What is remembered of one member."""

    last: PeerRun
    before: PeerRun | None = None
    """The run that was heard before the last one."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[int, PeerRecord]).decode


class PeerHistory:
    """Slot -> what is remembered. Pure: who calls it sees to the disk."""

    def __init__(self, written: bytes | None) -> None:
        """written: what pack() gave, None on a new folder."""
        self._records = _decode(written) if written else {}
        self._written = dict(self._records)
        self._loaded_boots = {record.last.boot for record in self._records.values()}
        """Runs that are known from the disk alone: they may have committed more than was written down."""
        self._early: dict[int, tuple[int, int]] = {}  # (boot, sequence) of a run that has not said yet that it is full

    @property
    def node_ids(self) -> frozenset[int]:
        """Of whom anything is remembered."""
        return frozenset(self._records)

    def history_for(self, node_id: int, boot: int) -> RememberedState | None:
        """What to tell that run of a member about itself; None when nothing was remembered before it."""
        record = self._records.get(node_id)
        if record is None:
            return None
        if record.last.boot == boot:
            return None if record.before is None else _remembered(record.before)
        is_superseded = record.before is not None and record.before.boot == boot
        return _remembered(record.last, is_superseded)

    def may_be_outdated(self, node_id: int, boot: int) -> bool:
        """Whether the member may have committed more than tell() says: what was heard last went with this process."""
        record = self._records.get(node_id)
        run = None if record is None else record.before if record.last.boot == boot else record.last
        return run is not None and run.boot in self._loaded_boots

    def note_query(self, node_id: int, incarnation: str, boot: int) -> None:
        """A member that is not verified yet has asked what is remembered of it."""
        if node_id not in self._records:
            self._records[node_id] = PeerRecord(PeerRun(incarnation, boot, 0, has_only_asked=True))

    def note_full_member(self, node_id: int, incarnation: str, boot: int, commit_sequence: int) -> None:
        """A full member has said who it is."""
        self._loaded_boots.discard(boot)
        record = self._records.get(node_id)
        early_boot, early_sequence = self._early.get(node_id, (0, 0))
        if early_boot == boot:
            commit_sequence = max(commit_sequence, early_sequence)
        if record is None:
            self._records[node_id] = PeerRecord(PeerRun(incarnation, boot, commit_sequence))
        elif record.last.boot == boot and record.last.has_only_asked:
            self._records[node_id] = PeerRecord(PeerRun(incarnation, boot, commit_sequence), record.before)
        elif record.last.boot == boot:
            self._advance(node_id, record, commit_sequence)
        elif record.before is None or record.before.boot != boot:  # not one that is superseded, or a late message of it
            self._records[node_id] = PeerRecord(PeerRun(incarnation, boot, commit_sequence), record.last)

    def note_recovering(self, node_id: int, boot: int) -> None:
        """A member has said that it lost its memory and learns it anew."""
        record = self._records.get(node_id)
        if record is None:
            self._records[node_id] = PeerRecord(PeerRun("", boot, 0, is_recovering=True))
        elif record.last.boot == boot:
            if not record.last.is_recovering:
                self._records[node_id] = PeerRecord(structs.replace(record.last, is_recovering=True), record.before)
        elif record.before is None or record.before.boot != boot:  # as in met()
            last = record.last
            run = PeerRun(last.incarnation, boot, last.commit_sequence, is_recovering=True)
            self._records[node_id] = PeerRecord(run, last)

    def note_commit_sequence(self, node_id: int, boot: int, commit_sequence: int) -> None:
        """A frame of replies said how far that run of a member has committed."""
        record = self._records.get(node_id)
        if record is not None and record.last.boot == boot and record.last.is_full:
            self._advance(node_id, record, commit_sequence)
        else:
            self._early[node_id] = (boot, commit_sequence)

    def clear(self) -> None:
        """This node has lost its memory: what it remembers of others may be of long ago."""
        self._records.clear()
        self._early.clear()

    def must_persist(self, node_id: int) -> bool:
        """Whether the disk does not know whose folder the member has, or whether it recovers: not to be put off."""
        record = self._records.get(node_id)
        written = self._written.get(node_id)
        if record is None or written is None:
            return record is not None
        is_known = written.last.incarnation == record.last.incarnation
        return not is_known or written.last.is_recovering != record.last.is_recovering

    def should_persist(self, is_down: Callable[[int], bool]) -> bool:
        """Whether what is on disk is too far behind: a new run, much growth, or any for a member that is away."""
        return any(self._is_behind(node_id, record, is_down) for node_id, record in self._records.items())

    def _is_behind(self, node_id: int, record: PeerRecord, is_down: Callable[[int], bool]) -> bool:
        written = self._written.get(node_id)
        if written is record:
            return False
        if written is None or written.last.boot != record.last.boot or record.last.is_recovering:
            return True
        if written.last.has_only_asked != record.last.has_only_asked:
            return True
        growth = record.last.commit_sequence - written.last.commit_sequence
        return growth >= PERSIST_AFTER_COMMITS or is_down(node_id)

    def pack(self) -> bytes:
        """All of it, for the disk; from now on that counts as written."""
        self._written = dict(self._records)
        return _encode(self._records)

    def _advance(self, node_id: int, record: PeerRecord, commit_sequence: int) -> None:
        last = record.last
        if commit_sequence > last.commit_sequence:
            self._records[node_id] = PeerRecord(structs.replace(last, commit_sequence=commit_sequence), record.before)


def keep_only_incarnations(written: bytes | None) -> bytes:
    """What pack() gave, without all but whose folder each member has: what remains true of copies of them.

    Copies of a running cluster are of different moments, so how far a member was says nothing of its copy.
    """
    records = _decode(written) if written else {}
    runs = {
        node_id: PeerRun(record.last.incarnation, 0, 0)
        for node_id, record in records.items()
        if record.last.incarnation
    }
    return _encode({node_id: PeerRecord(run) for node_id, run in runs.items()})


def _remembered(run: PeerRun, is_superseded: bool = False) -> RememberedState:
    return RememberedState(run.incarnation, run.commit_sequence, is_superseded, run.is_recovering)
