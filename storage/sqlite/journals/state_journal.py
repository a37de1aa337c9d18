"""StateJournal: states that are on disk as the batches they came in, and whose rows are still to be written.

To write a row costs a page of the log for it alone, and its way through a B-tree. Under load a transaction has many
small rows, all over the table. So it writes them as one entry of a journal instead; the rows follow later, in order of
their places and a few at a time, in transactions that are written anyway. Of a key that is written again before that,
only the last state is. (O'Neil et al., "The Log-Structured Merge-Tree", 1996, with SQLite's tables as its last level.)

    newest      journalled since the last folding began
    folding     journalled before that. Their rows are being written; their entries stay until all of them are

What is in either is the truth, and the row is not. So whatever writes a row of such a key past the journal says so
there (None), and a key of which an entry is on disk is not written past it in silence: a start goes by the entries.

Lives on the event loop; what it plans is on disk when done() is called, or was undone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from operator import attrgetter

import msgspec

from kvstore.storage.ballot import BALLOT_MAX
from kvstore.storage.engine import StorageBatch
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite.journals.journal_slots import JournalSlot, JournalSlots
from kvstore.storage.sqlite.journals.leaf_sums import pack_leaf_changes

ROWS_MIN = 8
"""Fewer in a transaction are written as rows at once: an entry would cost as much, and the row would come on top."""
SMALL_COMMITS_MAX = 64
"""After this many small transactions in a row, they are journalled too: an entry takes one statement where a row takes
five, which lowers the latency of a client that sends one write at a time. The count starts again when the table is
read, so a workload that alternates writes and listings does not pay for a fold before each listing."""
VALUE_BYTES_MAX = 2_048
"""A larger value is written once, into its row: its bytes cost more than its place."""
ENTRY_BYTES_MAX = 1024 * 1024
"""A batch with more is a bulk load, and its rows are written at once."""
FLUSH_ROWS = 16_384
FLUSH_BYTES = 16 * 1024 * 1024
"""So many states, or entries of so many bytes, and the rows are written. The states are in memory meanwhile."""
FLUSH_STEP = 384
"""Rows that one transaction writes of those at most: two milliseconds or so, which many who wait for it share."""
FLUSH_STEP_MIN = 16
FLUSH_ROWS_PER_STATE = 8
"""Where few wait, it writes fewer: so many, or so many times the states that it is there for."""
FLUSH_AFTER_S = 4.0
"""Where nothing is journalled for so long, the rows are written: a start has little to read, and the table is up to
date. On a busy node that would only write them more often than is needed."""

JournalEntry = list[tuple[bytes, ReplicaState | None]]
"""What changed, by key, as it stands on disk. None: from here on the row is true, or there is none."""
_encode = msgspec.msgpack.Encoder().encode
_promise_of = attrgetter("promised")
decode_entry = msgspec.msgpack.Decoder(tuple[JournalEntry, bytes]).decode
"""An entry, and what leaf_sums.packed_changes gave of the leaves that its commit changed."""


class CommitPlan(msgspec.Struct, gc=False):
    """What one transaction writes of states, in this order: folded, direct, dropped, entry."""

    number: int
    """Of the entry: its commit's."""
    journalled: Mapping[bytes, ReplicaState]
    """The states in its entry."""
    superseded: list[bytes]
    """Keys of which the entry says that from here on their rows are true."""
    encoded: bytes
    """The entry; empty where there is none."""
    direct: list[tuple[bytes, ReplicaState]]
    flushed: list[tuple[bytes, ReplicaState]]
    flush_progress: int
    """How many keys of the folding are done with it."""
    obsolete_up_to: int
    """Entries up to this number go; 0 for none."""
    clears_journal: bool
    """Whether none is left then."""
    slot: JournalSlot | None
    """Where the entry is written."""


class StateJournal:
    """Decides which states are written as rows, and when."""

    def __init__(
        self, states: Mapping[bytes, ReplicaState], last: int, slots: JournalSlots, jitter: float = 1.0
    ) -> None:
        """What the entries on disk come to, the number of the last one, and where they stand.

        pace: of the usual number of states and bytes, so many are gathered before their rows are written.
        """
        self._rows_max = FLUSH_ROWS * jitter
        self._bytes_max = FLUSH_BYTES * jitter
        self._slots = slots
        self._active = dict(states)
        self._flushing: dict[bytes, ReplicaState] = {}
        self._flush_keys: list[bytes] = []
        """Of the folding, in order; the first `_done` have their rows."""
        self._flush_position = 0
        self.last = last
        """The number of the last entry."""
        self._bytes = 0
        """Of the entries since the folding began."""
        self._flush_boundary = 0
        """The entries of the folding end here."""
        self._active_promise_min = min((state.promised for state in states.values()), default=BALLOT_MAX)
        self._flushing_promise_min = BALLOT_MAX
        """No promise among the newest, or the folding, is below that."""
        self._obsolete_up_to = 0
        self._small_commits = 0
        self.is_write_blocked = False
        """Whether there was no room for the last transaction: then no rows are written on top of it."""

    def __len__(self) -> int:
        return len(self._active) + len(self._flushing)

    @property
    def is_empty(self) -> bool:
        """Whether the table has all there is, and the journal on disk nothing."""
        return not self._active and not self._flushing and self._obsolete_up_to == self.last

    @property
    def is_flushing(self) -> bool:
        """Whether rows are being written."""
        return bool(self._flush_boundary)

    def get(self, key: bytes) -> ReplicaState | None:
        """What is true of the key, whatever its row says; None where the row is true."""
        state = self._active.get(key)
        return state if state is not None else self._flushing.get(key)

    def all(self) -> Mapping[bytes, ReplicaState]:
        """What get() gives, of every key."""
        return self._flushing | self._active

    def may_promise_up_to(self, ballot: int) -> bool:
        """Whether a journalled state may have a promise as low as this."""
        return min(self._active_promise_min, self._flushing_promise_min) <= ballot

    def request_flush(self) -> None:
        """From now on the rows of what is journalled are written, unless that is under way."""
        self._small_commits = 0
        self._start_flush()

    def _start_flush(self) -> None:
        if self._flush_boundary or self.is_empty:
            return
        self._flushing = self._active
        self._active = {}
        self._flush_keys = sorted(self._flushing, key=hash_of)
        self._flush_position = 0
        self._flush_boundary = self.last
        self._bytes = 0
        self._flushing_promise_min = self._active_promise_min
        self._active_promise_min = BALLOT_MAX

    def plan(self, batch: StorageBatch, sequence: int) -> CommitPlan:
        """What the next transaction, the commit of this sequence, writes, if it is to write this batch."""
        if len(self._active) >= self._rows_max or self._bytes >= self._bytes_max:
            self._start_flush()
        self._small_commits += 0 < len(batch.states) < ROWS_MIN and not self.is_write_blocked
        prefers_journal = len(batch.states) >= ROWS_MIN or self._small_commits > SMALL_COMMITS_MAX
        journalled, direct = _split_states(batch.states, self._has, prefers_journal=prefers_journal)
        superseded = [key for key in (*direct, *batch.drop) if self._has(key)] if direct or batch.drop else []
        leaves = b"" if batch.replaces_all_leaves else pack_leaf_changes(batch.leaves)
        encoded = _encode_entry(journalled, superseded, leaves)
        if encoded is None:
            journalled = {}
            direct = batch.states
            superseded = [key for key in (*direct, *batch.drop) if self._has(key)]
            encoded = _encode_entry(journalled, superseded, leaves) or b""
        plan = CommitPlan(sequence, journalled, superseded, encoded, list(direct.items()), [], 0, 0, False, None)
        if self._flush_boundary and not self.is_write_blocked:
            step = FLUSH_STEP
            if batch.states:
                step = min(step, max(FLUSH_STEP_MIN, FLUSH_ROWS_PER_STATE * len(batch.states)))
            keys = self._flush_keys[self._flush_position : self._flush_position + step]
            plan.flush_progress = len(keys)
            plan.flushed = [(key, self._flushing[key]) for key in keys if key in self._flushing]
            if self._flush_position + len(keys) == len(self._flush_keys):
                plan.obsolete_up_to = self._flush_boundary
                plan.clears_journal = self._flush_boundary == self.last and not encoded
        if encoded:
            plan.slot = self._slots.allocate(len(encoded))
        return plan

    def on_rolled_back(self, plan: CommitPlan) -> None:
        """There was no room for the transaction, and nothing of it is on disk."""
        self.is_write_blocked = True
        self._small_commits = 0  # A deletion frees space only if it replaces its row.
        if plan.slot is not None:
            self._slots.release(plan.slot)

    def on_committed(self, plan: CommitPlan) -> None:
        """The transaction is on disk."""
        self.is_write_blocked = False
        if plan.slot is not None:
            self._slots.mark_written(plan.number, plan.slot)
            self.last = plan.number
            self._bytes += plan.slot.size
        active = self._active
        active.update(plan.journalled)
        if plan.journalled:
            self._active_promise_min = min(self._active_promise_min, *map(_promise_of, plan.journalled.values()))
        for key in plan.superseded:
            active.pop(key, None)
            self._flushing.pop(key, None)
        self._flush_position += plan.flush_progress
        if plan.obsolete_up_to:
            self._obsolete_up_to = plan.obsolete_up_to
            self._flush_boundary = 0
            if plan.clears_journal:
                self._slots = JournalSlots()
            else:
                self._slots.release_up_to(plan.obsolete_up_to)
            self._flushing = {}
            self._flush_keys = []
            self._flushing_promise_min = BALLOT_MAX

    def _has(self, key: bytes) -> bool:
        return key in self._active or key in self._flushing


def _split_states(
    states: Mapping[bytes, ReplicaState], is_journalled: Callable[[bytes], bool], *, prefers_journal: bool
) -> tuple[Mapping[bytes, ReplicaState], Mapping[bytes, ReplicaState]]:
    """What is journalled, and what is written as rows at once."""
    if prefers_journal and _are_small(states.values()):
        return states, {}
    journalled = {
        key: state for key, state in states.items() if (prefers_journal or is_journalled(key)) and _are_small((state,))
    }
    return journalled, {key: state for key, state in states.items() if key not in journalled}


def _are_small(states: Iterable[ReplicaState]) -> bool:
    for state in states:
        record = state.record
        if record is not None and record.value is not None and len(record.value) > VALUE_BYTES_MAX:
            return False
    return True


def _encode_entry(journalled: Mapping[bytes, ReplicaState], superseded: Iterable[bytes], leaves: bytes) -> bytes | None:
    """The entry's bytes, empty for an empty one; None for what is better written as rows."""
    entry: JournalEntry = [*journalled.items(), *((key, None) for key in superseded)]
    if not entry:
        return b""
    try:
        encoded = _encode((entry, leaves))
    except UnicodeEncodeError:  # a stray byte in a header: rows take it
        return None
    return None if journalled and len(encoded) > ENTRY_BYTES_MAX else encoded
