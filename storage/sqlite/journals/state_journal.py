"""The state journal, which stores a batch of small key states as one entry and writes their table rows later.

Updating a row costs a B-tree search and a whole page in the write-ahead log. Under load, a transaction has many small
rows spread over the table, so it stores them as a single journal entry instead. The rows are flushed later, a few at a
time in key order, as part of ordinary transactions. If a key is written again before the flush, only its last
state reaches the table. This is a log-structured merge tree (O'Neil et al., 1996) with SQLite's table as the last
level.

Journalled states are also kept in memory, in two dictionaries:

    active      states journalled since the last flush began
    flushing    older states whose rows are being written; their entries stay until the flush is complete

A journalled state takes precedence over the key's row, and startup replays the entries. A transaction that writes or
deletes the row of a journalled key directly must therefore also journal None for that key.

The journal runs on the event loop. Each plan() is followed by on_committed(), or by on_rolled_back() if the transaction
may be retried.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, KeysView, Mapping, Sequence
from itertools import chain, filterfalse
from operator import attrgetter, itemgetter

import msgspec

from kvstore.storage.ballot import BALLOT_MAX
from kvstore.storage.engine import StorageBatch
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite.journals.entry_count import entry_count_statement
from kvstore.storage.sqlite.journals.journal_slots import (
    FIRST_PAGE_BYTES,
    OBSOLETE_MARKER_SLOT,
    JournalSlot,
    JournalSlots,
    pack_entry,
)
from kvstore.storage.sqlite.journals.leaf_sums import pack_leaf_changes
from kvstore.storage.sqlite.schema import CLEAR_STATE_JOURNAL, WRITE_JOURNAL_ENTRY, Statement

ROWS_MIN = 8
"""A transaction that changes fewer keys than this updates their rows directly. A journal entry would cost as much."""
SMALL_COMMITS_MAX = 64
"""After this many small transactions, even small ones append to the journal instead of updating their rows.

A journal entry takes one statement where a row takes five, which lowers the latency for a client that sends one write
at a time. The count restarts when the table is read, so a workload that alternates writes and listings does not pay for
a flush before each listing.
"""
VALUE_BYTES_MAX = 2_048
"""A value larger than this bypasses the journal, because writing it twice would cost more than updating its row."""
ENTRY_BYTES_MAX = 1024 * 1024
"""A batch that would need a larger journal entry than this is a bulk load, and its rows are written directly."""
FLUSH_ROWS = 16_384
"""In a small database, the state journal is flushed to the table when it holds this many keys."""
FLUSH_ROWS_MAX = 49_152
"""In a larger database, the journal may hold one key for each database page, up to this limit on its memory use.

A flush of scattered keys rewrites most pages of the key index, however few keys it has. The cost per key therefore
stays the same only if the flush grows with the database.
"""
SORTED_RUN_KEYS = 2_048
"""New keys are sorted in runs of this length. A flush then only merges the runs, which blocks the event loop less."""
FLUSH_BYTES = 16 * 1024 * 1024
"""The state journal is flushed to the table when it reaches this many bytes. This bounds its memory use."""
FREE_SPACE_SHARE = 1 / 32
"""The journal is flushed earlier if it reaches this share of the free disk space, so that its rows still fit."""
FLUSH_STEP = 1_024
"""The most rows that one transaction copies from the journal to the table, unless the flush falls behind the writes.

Only bulk writes reach this limit (see FLUSH_ROWS_PER_STATE). The rows of a step share index pages, so larger steps cost
less per row.
"""
FLUSH_STEP_IDLE = 384
"""The number of rows that a transaction without keys of its own copies. A write that arrives must wait for them."""
FLUSH_STEP_MIN = 16
"""Even the smallest transaction copies this many rows from the journal to the table, so that a flush makes progress."""
FLUSH_ROWS_PER_STATE = 4
"""For each key that a transaction writes, it copies at most this many older rows from the journal to the table.

This keeps small commits fast.
"""

JITTER_MIN = 0.6
"""The lower bound of a per-node random factor that scales how often journalled writes are flushed to the table.

All replicas of a key receive the same writes. Without jitter, they would flush and checkpoint at the same moment. With
jitter, a majority keeps responding while one replica pauses for about 0.1 seconds.
"""
JITTER_MAX = 1.4

JournalEntry = list[tuple[bytes, ReplicaState | None]]
"""The (key, state) pairs in one journal entry. A state of None means that the table is up to date for that key."""
_encode = msgspec.msgpack.Encoder().encode
_key_of = itemgetter(0)
_promise_of = attrgetter("promised")
decode_entry = msgspec.msgpack.Decoder(tuple[JournalEntry, bytes]).decode
"""Decodes a stored journal entry into its (key, state) pairs and the encoded hash tree leaf changes of its commit."""


class CommitPlan(msgspec.Struct, gc=False):
    """Says which key states one transaction writes to the records table and which to the state journal.

    The transaction first copies older journalled writes to the table. It then writes the rows that bypass the journal,
    the deletions, and finally the new journal entry.
    """

    number: int
    """The number of the journal entry, which is the sequence number of its commit."""
    journalled: Mapping[bytes, ReplicaState]
    """The new key states that this transaction stores in its journal entry instead of in the records table."""
    superseded: list[bytes]
    """The keys that are in the journal, but whose table rows this transaction writes or deletes directly.

    The new journal entry marks their older journalled states as void.
    """
    encoded: bytes
    """The encoded journal entry, or empty bytes if the transaction writes no entry."""
    direct: list[tuple[bytes, ReplicaState]]
    """The new key states that bypass the journal and are written directly to the records table, in key order."""
    flushed: list[tuple[bytes, ReplicaState]] = msgspec.field(default_factory=list)
    """The key states from earlier commits that this transaction copies from the journal to the records table.

    They are in key order, and no key occurs twice.
    """
    flush_progress: int = 0
    """The number of keys that this transaction completes in the ongoing flush of the journal to the records table."""
    obsolete_up_to: int = 0
    """The number of the last journal entry that is no longer needed after this transaction.

    This is 0 unless the transaction finishes flushing the journal to the records table.
    """
    clears_journal: bool = False
    """True if the journal has no live entries after this transaction, so all its rows can be deleted."""
    slot: JournalSlot | None = None
    """The journal row in which the entry is stored, or None if there is no entry."""
    statements: list[Statement] = msgspec.field(default_factory=list)
    """The SQL that changes the journal's own table and its count of entries."""
    is_entry_only: bool = False
    """True if the journal entry is all that the transaction writes."""


class StateJournal:
    """Holds the journalled key states in memory, and decides when states are written to the records table."""

    def __init__(
        self, states: Mapping[bytes, ReplicaState], last: int, slots: JournalSlots, jitter: float = 1.0
    ) -> None:
        """Restore the journal from what was read from disk at startup.

        Args:
            states: The journalled state of each key.
            last: The number of the last journal entry.
            slots: The rows of the journal table, which new entries overwrite.
            jitter: A factor for the row and byte thresholds at which journalled states are written to the records
                table.
        """
        self.jitter = jitter
        self._rows_max = FLUSH_ROWS * jitter
        self._bytes_max = FLUSH_BYTES * jitter
        self._slots = slots
        self._active = dict(states)
        self._sorted_runs: list[list[bytes]] = []
        """Together with `_unsorted_keys`, the keys of `_active`. Superseded keys stay listed, and may appear twice."""
        self._unsorted_keys = list(states)
        self._flushing: dict[bytes, ReplicaState] = {}
        self._flush_keys: list[bytes] = []
        """The keys that are being copied from the journal to the table, in key order. Those before `_flush_position`
        are done.
        """
        self._flush_position = 0
        self.last = last
        """The number of the most recent journal entry."""
        self._bytes = 0
        """The total size of the journal entries that were written since the last flush began.

        Each counts as at least a page, which bounds the number of entries that a restart must replay.
        """
        self._flush_boundary = 0
        """The number of the last journal entry that is being flushed to the table, or 0 if no flush is in progress."""
        self._active_promise_min = min((state.promised for state in states.values()), default=BALLOT_MAX)
        """A lower bound for the ballots promised in Paxos for the keys that were journalled since the last flush began.
        """
        self._flushing_promise_min = BALLOT_MAX
        """A lower bound for the ballots promised in Paxos for the keys that are being flushed from the journal to the
        table.
        """
        self.flushed_up_to = 0
        """The number of the last journal entry whose states are all in the records table."""
        self._small_commits = 0
        self.is_write_blocked = False
        """True if the last transaction was rolled back, usually on a full disk.

        The journal is then not flushed to the table until a commit succeeds.
        """

    def __len__(self) -> int:
        return len(self._active) + len(self._flushing)

    @property
    def is_empty(self) -> bool:
        """True if the records table is up to date and the journal has no live entries on disk."""
        return not self._active and not self._flushing and self.flushed_up_to == self.last

    @property
    def is_flushing(self) -> bool:
        """True while journalled states are being written to the records table."""
        return bool(self._flush_boundary)

    def get_many(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState]:
        """Return the journalled states of those keys that are in the journal. They override the keys' rows."""
        active = self._active
        flushing = self._flushing
        return {key: active.get(key) or flushing[key] for key in keys if key in active or key in flushing}

    def key_views(self) -> tuple[KeysView[bytes], KeysView[bytes]]:
        """Return two views that together hold the journalled keys. A flush does not remove keys from them."""
        return self._active.keys(), self._flushing.keys()

    def all(self) -> Mapping[bytes, ReplicaState]:
        """Return the latest journalled state of every key in the journal."""
        return self._flushing | self._active

    def may_change_range(self, start: bytes, end: bytes) -> bool:
        """Return True if the table may lack a journalled state of a key in the range [start, end)."""
        for keys, first in ((self._flush_keys, self._flush_position), *((run, 0) for run in self._sorted_runs)):
            position = bisect_left(keys, start, first)
            if position < len(keys) and keys[position] < end:
                return True
        return any(start <= key < end for key in self._unsorted_keys)

    def may_promise_up_to(self, ballot: int) -> bool:
        """Return True if the journal may hold a key whose Paxos promise is at or below `ballot`."""
        return min(self._active_promise_min, self._flushing_promise_min) <= ballot

    def scale_to(self, database_pages: int) -> None:
        """Adjust the number of keys at which a flush starts to the size of the database (see FLUSH_ROWS_MAX)."""
        self._rows_max = max(FLUSH_ROWS, min(database_pages, FLUSH_ROWS_MAX)) * self.jitter

    def limit_to(self, free_bytes: int) -> None:
        """Adjust the size at which a flush starts to the free disk space (see FREE_SPACE_SHARE)."""
        self._bytes_max = min(FLUSH_BYTES, free_bytes * FREE_SPACE_SHARE) * self.jitter

    def note_table_read(self) -> None:
        """Let the next small transactions write their rows directly, because a query may need them again soon."""
        self._small_commits = 0

    def request_flush(self) -> None:
        """Start flushing the journalled states to the records table, unless a flush is already in progress."""
        self._small_commits = 0
        self._start_flush()

    def _start_flush(self) -> None:
        if self._flush_boundary or self.is_empty:
            return
        self._flushing = self._active
        self._active = {}
        self._flush_keys = sorted(chain(*self._sorted_runs, self._unsorted_keys))
        self._sorted_runs = []
        self._unsorted_keys = []
        self._flush_position = 0
        self._flush_boundary = self.last
        self._bytes = 0
        self._flushing_promise_min = self._active_promise_min
        self._active_promise_min = BALLOT_MAX

    def plan(self, batch: StorageBatch, sequence: int) -> CommitPlan:
        """Decide which keys of `batch` go to the journal and which go directly to the table in this commit.

        Also choose the older journalled writes that the commit copies to the table.
        """
        if len(self._active) >= self._rows_max or self._bytes >= self._bytes_max:
            self._start_flush()
        key_count = len(batch.states)
        self._small_commits += 0 < key_count < ROWS_MIN and not self.is_write_blocked
        prefers_journal = key_count >= ROWS_MIN or self._small_commits > SMALL_COMMITS_MAX
        journalled, direct = _split_states(batch.states, self._has, prefers_journal=prefers_journal)
        superseded = list(filter(self._has, (*direct, *batch.drop))) if direct or batch.drop else []
        leaves = b"" if batch.replaces_all_leaves else pack_leaf_changes(batch.leaves)
        encoded = _encode_entry(journalled, superseded, leaves)
        if encoded is None:
            journalled = {}
            direct = batch.states
            superseded = list(filter(self._has, (*direct, *batch.drop)))
            encoded = _encode_entry(journalled, superseded, leaves) or b""
        rows = sorted(direct.items(), key=_key_of) if direct else []
        plan = CommitPlan(sequence, journalled, superseded, encoded, rows)
        if self._flush_boundary and not self.is_write_blocked:
            self._plan_flush(plan, self._flush_step(key_count))
        if encoded:
            plan.slot = slot = self._slots.allocate(len(encoded))
            # The sqlite3 module binds a bytearray faster than bytes.
            entry = bytearray(pack_entry(sequence, encoded)).ljust(slot.size, b"\0")
            plan.statements.append((WRITE_JOURNAL_ENTRY, (slot.row, entry)))
        if plan.clears_journal:
            plan.statements.append((CLEAR_STATE_JOURNAL, ()))
        elif plan.obsolete_up_to:
            plan.statements.append((WRITE_JOURNAL_ENTRY, (OBSOLETE_MARKER_SLOT, pack_entry(plan.obsolete_up_to, b""))))
        elif encoded and not rows and not plan.flushed:
            plan.is_entry_only = batch == StorageBatch(batch.states, leaves=batch.leaves)
        if not plan.is_entry_only and (encoded or self._slots.live):
            entries = self._slots.count_after(plan.obsolete_up_to) + bool(encoded)
            plan.statements.append(entry_count_statement(sequence, entries))
        return plan

    def _plan_flush(self, plan: CommitPlan, step: int) -> None:
        """Add the next `step` rows of the ongoing flush to the plan."""
        keys = self._flush_keys[self._flush_position : self._flush_position + step]
        plan.flush_progress = len(keys)
        flushing = self._flushing
        plan.flushed = [(key, flushing[key]) for key in dict.fromkeys(keys) if key in flushing]
        if self._flush_position + len(keys) == len(self._flush_keys):
            plan.obsolete_up_to = self._flush_boundary
            plan.clears_journal = self._flush_boundary == self.last and not plan.encoded

    def _flush_step(self, new_states: int) -> int:
        """Return the number of older rows to flush in a transaction that writes `new_states` keys."""
        if not new_states:
            return min(FLUSH_STEP, FLUSH_STEP_IDLE)
        step = max(FLUSH_STEP_MIN, FLUSH_ROWS_PER_STATE * new_states)
        # The journal would grow without bound if large batches added keys faster than the flush removes them.
        is_behind = len(self._active) >= self._rows_max / 2 or self._bytes >= self._bytes_max / 2
        return step if is_behind else min(step, FLUSH_STEP)

    def on_rolled_back(self, plan: CommitPlan) -> None:
        """After a rollback, free the row that was reserved for the transaction's journal entry, and pause journal
        flushing.
        """
        self.is_write_blocked = True
        self._small_commits = 0  # A deletion frees space only if it replaces its row.
        if plan.slot is not None:
            self._slots.release(plan.slot)

    def on_committed(self, plan: CommitPlan) -> None:
        """Update the in-memory copy of the journal after the planned transaction has committed."""
        self.is_write_blocked = False
        if plan.slot is not None:
            self._slots.mark_written(plan.number, plan.slot)
            self.last = plan.number
            self._bytes += max(plan.slot.size, FIRST_PAGE_BYTES)
        active = self._active
        if plan.journalled:
            self._unsorted_keys += filterfalse(active.__contains__, plan.journalled)
            if len(self._unsorted_keys) >= SORTED_RUN_KEYS:
                self._sorted_runs.append(sorted(self._unsorted_keys))
                self._unsorted_keys = []
            active.update(plan.journalled)
            self._active_promise_min = min(self._active_promise_min, *map(_promise_of, plan.journalled.values()))
        for key in plan.superseded:
            active.pop(key, None)
            self._flushing.pop(key, None)
        self._flush_position += plan.flush_progress
        if plan.obsolete_up_to:
            self.flushed_up_to = plan.obsolete_up_to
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


def jitter_of(incarnation: str) -> float:
    """Return a factor that makes each node flush its journal at different times than the other replicas do.

    The factor is derived from the data directory's incarnation, and lies between JITTER_MIN and JITTER_MAX.
    """
    return JITTER_MIN + (JITTER_MAX - JITTER_MIN) * int(incarnation[:4], 16) / 0xFFFF


def _split_states(
    states: Mapping[bytes, ReplicaState], is_journalled: Callable[[bytes], bool], *, prefers_journal: bool
) -> tuple[Mapping[bytes, ReplicaState], Mapping[bytes, ReplicaState]]:
    """Split the key states of a batch into those that go to the journal and those that are written directly as rows."""
    if prefers_journal and _are_small(states.values()):
        return states, {}
    journalled = {
        key: state for key, state in states.items() if (prefers_journal or is_journalled(key)) and _are_small((state,))
    }
    return journalled, {key: state for key, state in states.items() if key not in journalled}


def _are_small(states: Iterable[ReplicaState]) -> bool:
    for state in states:
        record = state.record
        if record is not None and len(record.value or b"") > VALUE_BYTES_MAX:
            return False
    return True


def _encode_entry(journalled: Mapping[bytes, ReplicaState], superseded: list[bytes], leaves: bytes) -> bytes | None:
    """Encode a journal entry. Return empty bytes if it has no keys, or None if the states must be written as rows."""
    entry: JournalEntry = [*journalled.items()]
    if superseded:
        entry += [(key, None) for key in superseded]
    if not entry:
        return b""
    try:
        encoded = _encode((entry, leaves))
    except UnicodeEncodeError:  # The content type is not valid UTF-8, which only a row can store.
        return None
    return None if journalled and len(encoded) > ENTRY_BYTES_MAX else encoded
