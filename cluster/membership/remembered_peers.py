"""What this node remembers about its peers, so that a peer that has lost state can find that out after a restart.

This node remembers three values of a peer. The incarnation is the random id of the peer's data directory. The commit
sequence number is the highest count of disk commits that the peer has reported. The boot id is a random number that the
peer's process chooses at each start; it tells one run of that process from the next.

These values are recorded only from a full member: a peer that has passed its startup check for lost state and is not
recovering. Any other peer must not overwrite the values against which it will be checked.

This node does record that a peer is recovering, because such a peer already votes on the partitions that it has
recovered. Until that recovery finishes, any data directory with which the peer restarts counts as having missed writes,
even the one that was recorded before.

If an unknown peer asks what is remembered about it, the id of its data directory is recorded. The reply may allow that
peer to start voting, so the peer must be warned if it later returns with a different data directory. This record
overwrites nothing, because nothing was known before.

A starting peer always gets what was known *before* its process started, however often it asks. Its newer reports can
therefore neither raise a false alarm nor hide what it has lost. If a newer process of the same member has been seen,
the reply says that the peer is superseded: two processes are running on copies of one data directory.
"""

from collections.abc import Callable

import msgspec
from msgspec import structs

from kvstore.cluster.protocol.messages.heartbeats import RememberedState

PERSIST_AFTER_COMMITS = 16
"""This node saves a peer's count of disk commits to its own disk only after that count has grown by this much.

Saving the count is itself a commit, which the peers then record in turn. Without this threshold, idle nodes would keep
triggering each other's writes forever.
"""


class PeerRun(msgspec.Struct, frozen=True, array_like=True):
    """What this node has observed of a peer between one start of the peer's process and the next."""

    incarnation: str
    boot: int
    commit_sequence: int
    is_recovering: bool = False
    """True if the peer was recovering from state loss when it was last heard from.

    The data directory id and the commit count are then the last ones from before the recovery, or empty if none were
    seen.
    """
    has_only_asked: bool = False
    """True if this node knows the peer only from its startup query, in which the peer checks whether it has lost state.

    The peer may have started voting since then. If it returns with a different data directory, it has therefore lost
    those votes. The commit sequence number is 0 and has no meaning.
    """

    @property
    def is_full(self) -> bool:
        """Return True if the peer, when last heard from, had passed its startup check for lost state and was not
        recovering.
        """
        return not (self.is_recovering or self.has_only_asked)


class PeerRecord(msgspec.Struct, frozen=True, array_like=True):
    """What this node has observed of a peer's latest process, and of the process before the peer's last restart."""

    last: PeerRun
    before: PeerRun | None = None
    """What was observed of the peer's process before its last restart, or None if no earlier process was seen."""


_decode = msgspec.msgpack.Decoder(dict[int, PeerRecord]).decode


class RememberedPeers:
    """Remembers each peer's data directory id and count of disk commits, so that a peer can detect that it has lost
    state.

    The caller stores the result of pack() on disk.
    """

    def __init__(self, written: bytes | None) -> None:
        """Load the peers from the bytes that pack() returned. `written` is None for a new data directory."""
        self._records = _decode(written) if written else {}
        self._written = dict(self._records)
        self._loaded_boots = {record.last.boot for record in self._records.values()}
        """The boot ids of the peer processes that this node knows only from its own disk, and has not heard from since
        it started.

        Those peers may have made more commits than were recorded.
        """
        self._early: dict[int, tuple[int, int]] = {}
        """The boot id and commit count of each peer that has replied to requests but has not yet reported that its data
        is intact.
        """

    @property
    def node_ids(self) -> frozenset[int]:
        """Return the ids of all peers about which this node remembers anything."""
        return frozenset(self._records)

    def incarnations(self) -> dict[int, str]:
        """Return the id of each peer's data directory, except for recovering peers, which may have a new one."""
        runs = ((node_id, record.last) for node_id, record in self._records.items())
        return {node_id: run.incarnation for node_id, run in runs if run.incarnation and not run.is_recovering}

    def commit_sequences(self) -> dict[int, int]:
        """Return the count of disk commits of each peer that was a full member when it was last heard from."""
        return {node_id: each.last.commit_sequence for node_id, each in self._records.items() if each.last.is_full}

    def state_before(self, node_id: int, boot: int) -> RememberedState | None:
        """Return what this node knew about a peer before its process with the boot id `boot` started, or None."""
        record = self._records.get(node_id)
        if record is None:
            return None
        if record.last.boot == boot:
            return None if record.before is None else _remembered(record.before)
        is_superseded = record.before is not None and record.before.boot == boot
        return _remembered(record.last, is_superseded)

    def may_be_outdated(self, node_id: int, boot: int) -> bool:
        """Return True if the peer may have committed more than state_before() reports.

        This happens after a restart of this node, which loses the reports that were not yet written to disk.
        """
        record = self._records.get(node_id)
        run = None if record is None else record.before if record.last.boot == boot else record.last
        return run is not None and run.boot in self._loaded_boots

    def note_query(self, node_id: int, incarnation: str, boot: int) -> None:
        """Record the data directory id of a starting peer that asks whether it has lost state, unless the peer is
        known.
        """
        if node_id not in self._records:
            self._records[node_id] = PeerRecord(PeerRun(incarnation, boot, 0, has_only_asked=True))

    def note_full_member(self, node_id: int, incarnation: str, boot: int, commit_sequence: int) -> None:
        """Record the data directory id, boot id and commit count of a peer that reports that its data is intact."""
        self._loaded_boots.discard(boot)
        record = self._records.get(node_id)
        early_boot, early_sequence = self._early.get(node_id, (0, 0))
        if early_boot == boot:
            commit_sequence = max(commit_sequence, early_sequence)
        if record is not None and record.last.boot == boot and not record.last.has_only_asked:
            self._advance(node_id, record, commit_sequence)
        else:
            self._record_run(node_id, PeerRun(incarnation, boot, commit_sequence))

    def note_recovering(self, node_id: int, boot: int) -> None:
        """Record that a peer has reported that it is recovering from state loss."""
        record = self._records.get(node_id)
        run = PeerRun("", boot, 0) if record is None else record.last
        if run.boot != boot:
            run = PeerRun(run.incarnation, boot, run.commit_sequence)
        if not run.is_recovering:
            self._record_run(node_id, structs.replace(run, is_recovering=True))

    def _record_run(self, node_id: int, run: PeerRun) -> None:
        record = self._records.get(node_id)
        if record is None or record.last.boot == run.boot:
            self._records[node_id] = PeerRecord(run, None if record is None else record.before)
        elif record.before is None or record.before.boot != run.boot:  # Ignore a superseded run and its late messages.
            self._records[node_id] = PeerRecord(run, record.last)

    def note_commit_sequence(self, node_id: int, boot: int, commit_sequence: int) -> None:
        """Record the count of disk commits that a peer has sent along with its replies."""
        record = self._records.get(node_id)
        if record is not None and record.last.boot == boot and record.last.is_full:
            self._advance(node_id, record, commit_sequence)
        else:
            self._early[node_id] = (boot, commit_sequence)

    def clear(self) -> None:
        """Forget all peers. After this node has lost state itself, what it remembers may be very old."""
        self._records.clear()
        self._early.clear()

    def must_persist(self, node_id: int) -> bool:
        """Return True if a peer's data directory id or recovery status is not on disk yet. That write must not be
        delayed.
        """
        record = self._records.get(node_id)
        written = self._written.get(node_id)
        if record is None or written is None:
            return record is not None
        is_known = written.last.incarnation == record.last.incarnation
        return not is_known or written.last.is_recovering != record.last.is_recovering

    def should_persist(self, is_down: Callable[[int], bool]) -> bool:
        """Return True if what this node remembers about its peers should be saved to disk again.

        This is so if a peer has restarted, has made many commits since the last save, or is down and has made any.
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
        """Encode what this node remembers about its peers for storage, and treat it as saved from now on."""
        self._written = dict(self._records)
        return msgspec.msgpack.encode(self._records)

    def _advance(self, node_id: int, record: PeerRecord, commit_sequence: int) -> None:
        last = record.last
        if commit_sequence > last.commit_sequence:
            self._records[node_id] = PeerRecord(structs.replace(last, commit_sequence=commit_sequence), record.before)


def keep_only_incarnations(written: bytes | None) -> bytes:
    """Keep only the data directory id of each stored peer, for a cluster that starts from copied directories.

    The directories of a running cluster are copied at different moments, so the commit count that is remembered for a
    peer says nothing about that peer's copy.
    """
    records = _decode(written) if written else {}
    known = {node_id: record.last.incarnation for node_id, record in records.items() if record.last.incarnation}
    kept = {node_id: PeerRecord(PeerRun(incarnation, 0, 0)) for node_id, incarnation in known.items()}
    return msgspec.msgpack.encode(kept)


def _remembered(run: PeerRun, is_superseded: bool = False) -> RememberedState:
    return RememberedState(run.incarnation, run.commit_sequence, is_superseded, run.is_recovering)
