"""What this node remembers about its peers, so that a peer that has lost state can find that out after a restart.

For each peer, the history holds the id of its data directory (its incarnation), the highest commit sequence number that
it has reported, and the run of its process that reported it (its boot id, a random number chosen at each start).

Only the reports of a full member are recorded. A full member is one that is neither unverified nor recovering. Any
other peer must not overwrite the values against which it will be checked. The history does record that a peer is
recovering. Such a peer already votes on the partitions that it has recovered, so until one run has finished recovery,
any data directory that comes after it has missed writes, even the one that was recorded before.

If a peer without any history asks for its history, the query and its incarnation are recorded. The reply may allow that
peer to start voting, so a later query from a different data directory must learn of it. This record hides nothing,
because there was no earlier history.

A starting peer is always told the history from *before* its current run, however often it asks. What it has reported
since then can therefore neither count against it nor hide what it has lost. If a later run of the same member has been
seen, the peer is told that it is superseded: two processes are running on copies of one data directory.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from msgspec import structs

from kvstore.cluster.protocol.heartbeat_messages import RememberedState

PEERS = "peers"
"""The node metadata key under which the peer history is stored."""
PERSIST_AFTER_COMMITS = 16
"""The number of commits by which a peer must advance before its history is written to disk again.

Writing the history is itself a commit, which the peers then record. Without this threshold, idle nodes would keep
triggering each other's writes forever.
"""


class PeerRun(msgspec.Struct, frozen=True, array_like=True):
    """What this node has observed of one run of a peer's process."""

    incarnation: str
    boot: int
    commit_sequence: int
    is_recovering: bool = False
    """True if the peer was recovering from state loss when it was last heard from.

    The incarnation and commit sequence number are then those of its previous full run, or empty if none was seen.
    """
    has_only_asked: bool = False
    """True if the peer has asked for its history, had none, and has not been seen as a full member since.

    It may be a full member by now, so a different data directory would have missed its votes. The commit sequence
    number is 0 and has no meaning.
    """

    @property
    def is_full(self) -> bool:
        """Return True if the peer was a full member, neither unverified nor recovering, when last heard from."""
        return not (self.is_recovering or self.has_only_asked)


class PeerRecord(msgspec.Struct, frozen=True, array_like=True):
    """The two most recent runs of one peer that this node has observed."""

    last: PeerRun
    before: PeerRun | None = None
    """The run that was observed before `last`, if there was one."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[int, PeerRecord]).decode


class PeerHistory:
    """Remembers the incarnation and commit sequence number of each peer. The caller stores the history on disk."""

    def __init__(self, written: bytes | None) -> None:
        """Load the history from the bytes that pack() returned. `written` is None for a new data directory."""
        self._records = _decode(written) if written else {}
        self._written = dict(self._records)
        self._loaded_boots = {record.last.boot for record in self._records.values()}
        """The boot ids of runs that are known only from disk. Those runs may have committed more than was recorded."""
        self._early: dict[int, tuple[int, int]] = {}
        """The boot id and commit sequence number of each run that has not yet reported being a full member."""

    @property
    def node_ids(self) -> frozenset[int]:
        """Return the ids of all peers that have a history."""
        return frozenset(self._records)

    def history_for(self, node_id: int, boot: int) -> RememberedState | None:
        """Return what was known about a peer before its run `boot`, or None if nothing was."""
        record = self._records.get(node_id)
        if record is None:
            return None
        if record.last.boot == boot:
            return None if record.before is None else _remembered(record.before)
        is_superseded = record.before is not None and record.before.boot == boot
        return _remembered(record.last, is_superseded)

    def may_be_outdated(self, node_id: int, boot: int) -> bool:
        """Return True if the peer may have committed more than history_for() reports.

        This happens after a restart of this node, which loses the reports that were not yet written to disk.
        """
        record = self._records.get(node_id)
        run = None if record is None else record.before if record.last.boot == boot else record.last
        return run is not None and run.boot in self._loaded_boots

    def note_query(self, node_id: int, incarnation: str, boot: int) -> None:
        """Record that an unverified peer has asked for its history, unless the peer already has one."""
        if node_id not in self._records:
            self._records[node_id] = PeerRecord(PeerRun(incarnation, boot, 0, has_only_asked=True))

    def note_full_member(self, node_id: int, incarnation: str, boot: int, commit_sequence: int) -> None:
        """Record the incarnation, boot id and commit sequence number that a full member has reported."""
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
        elif record.before is None or record.before.boot != boot:  # Ignore a superseded run and its late messages.
            self._records[node_id] = PeerRecord(PeerRun(incarnation, boot, commit_sequence), record.last)

    def note_recovering(self, node_id: int, boot: int) -> None:
        """Record that a peer has reported that it is recovering from state loss."""
        record = self._records.get(node_id)
        if record is None:
            self._records[node_id] = PeerRecord(PeerRun("", boot, 0, is_recovering=True))
        elif record.last.boot == boot:
            if not record.last.is_recovering:
                self._records[node_id] = PeerRecord(structs.replace(record.last, is_recovering=True), record.before)
        elif record.before is None or record.before.boot != boot:  # Ignore a superseded run and its late messages.
            last = record.last
            run = PeerRun(last.incarnation, boot, last.commit_sequence, is_recovering=True)
            self._records[node_id] = PeerRecord(run, last)

    def note_commit_sequence(self, node_id: int, boot: int, commit_sequence: int) -> None:
        """Record the commit sequence number from a peer's reply frame."""
        record = self._records.get(node_id)
        if record is not None and record.last.boot == boot and record.last.is_full:
            self._advance(node_id, record, commit_sequence)
        else:
            self._early[node_id] = (boot, commit_sequence)

    def clear(self) -> None:
        """Discard the whole history. After this node has lost state itself, its history of others may be very old."""
        self._records.clear()
        self._early.clear()

    def must_persist(self, node_id: int) -> bool:
        """Return True if a peer's incarnation or recovery status is not on disk yet. That write must not be delayed."""
        record = self._records.get(node_id)
        written = self._written.get(node_id)
        if record is None or written is None:
            return record is not None
        is_known = written.last.incarnation == record.last.incarnation
        return not is_known or written.last.is_recovering != record.last.is_recovering

    def should_persist(self, is_down: Callable[[int], bool]) -> bool:
        """Return True if the stored history is stale: a peer has a new run, has many new commits, or has any and is
        down.
        """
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
        """Encode the whole history for storage, and treat it as written from now on."""
        self._written = dict(self._records)
        return _encode(self._records)

    def _advance(self, node_id: int, record: PeerRecord, commit_sequence: int) -> None:
        last = record.last
        if commit_sequence > last.commit_sequence:
            self._records[node_id] = PeerRecord(structs.replace(last, commit_sequence=commit_sequence), record.before)


def keep_only_incarnations(written: bytes | None) -> bytes:
    """Reduce an encoded peer history to the incarnations, which are all that stays valid in copied data directories.

    Copies of a running cluster are taken at different moments, so a peer's commit sequence number says nothing about
    its copy.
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
