"""Turns optimisations off by patching the running process, so that the product needs no setting for them.

`python patches.py NAME serve ...` runs a node without the named optimisation. Use such a node only for measurements,
because some of the patches make it unsafe in a crash or a listing.
"""

# ruff: noqa: SLF001 - the patches wrap private methods

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from msgspec import UNSET
from msgspec.structs import replace

from kvstore.backends.cluster.pool.node_pool import NodePool
from kvstore.backends.cluster.transport.pipeline import Pipeline
from kvstore.backends.file.store import FileStore
from kvstore.cli.main import main
from kvstore.cluster.coordination.forwarding import forwarder
from kvstore.cluster.coordination.reading.range_reader import RangeReader
from kvstore.cluster.coordination.reading.sizes import ValueSizes
from kvstore.cluster.coordination.writing import primary
from kvstore.cluster.coordination.writing.fast_path_rules import FastPathRules
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.locks import proxy as lock_proxy
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.replication import Accept
from kvstore.cluster.protocol.prepared import PreparedBallot, PreparedBallots
from kvstore.cluster.replica.filters.key_filter import KeyFilter
from kvstore.cluster.transactions import service as transaction_service
from kvstore.cluster.transactions.steps import StepRunner
from kvstore.cluster.write_path.batch import PendingWrite
from kvstore.server.http.admission.rejection_delay import RejectionDelay
from kvstore.server.http.connections import listener
from kvstore.storage.engine import StorageBatch
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.journals import flusher, state_journal
from kvstore.storage.sqlite.journals.state_journal import StateJournal
from kvstore.storage.sqlite.ranges.preparation import SummaryPreparer
from kvstore.storage.sqlite.ranges.summary_cache import Interval, SummaryCache
from kvstore.storage.sqlite.writing import writer

CONTROL = "control"
"""The name that turns nothing off. Its gain shows the noise of the measurement."""

_write = SqliteEngine.write
_start_flush = StateJournal._start_flush
_propose = Primary._propose


def _return_false(*_: object) -> bool:
    return False


def _return_none(*_: object) -> None:
    return None


async def _fill_nothing(*_: object) -> int:
    return 0


async def _return_none_async(*_: object) -> None:
    return None


async def _commit_each_key(self: SqliteEngine, batch: StorageBatch) -> None:
    states = list(batch.states.items())
    for key, state in states[:-1]:
        await _write(self, StorageBatch({key: state}))
    await _write(self, replace(batch, states=dict(states[-1:])))


def _flush_in_arrival_order(self: StateJournal) -> None:
    if not self.is_flushing:
        _start_flush(self)
        self._flush_keys = list(self._flushing)


def _propose_separately(self: Primary, writes: list[PendingWrite], alive: list[int], topology: Topology) -> None:
    for write in writes:
        _propose(self, [write], alive, topology)


def _accept_first_write_only(
    self: Primary, write: PendingWrite, prepared: PreparedBallot, *_: object
) -> tuple[PendingWrite, Accept | None]:
    return write, self._prepared_accept(write.key, write.change, prepared, self.context.ballots.next_ballot())


PATCHES: dict[str, list[tuple[object, str, object]]] = {
    CONTROL: [],
    "header-cache": [(listener, "HeaderCache", _return_none)],
    "shared-requests": [(Pipeline, "_may_share", _return_false)],
    "routing": [(NodePool, "_new_router", _return_none)],
    "group-commit": [(SqliteEngine, "write", _commit_each_key)],
    "state-journal": [(state_journal, "ROWS_MIN", sys.maxsize), (state_journal, "SMALL_COMMITS_MAX", sys.maxsize)],
    "ordered-flushes": [
        (StateJournal, "_start_flush", _flush_in_arrival_order),
        (writer, "ROWS_PER_SHARD", sys.maxsize),
    ],
    "key-filter": [(KeyFilter, "fill", _fill_nothing)],
    "large-value-filter": [(ValueSizes, "size_bound", ValueSizes.cached_size)],
    "inline-reads": [(SqliteEngine, "try_load", _return_none)],
    "shared-rounds": [(Primary, "_propose", _propose_separately)],
    "coalescing": [(Primary, "_coalesced_accept", _accept_first_write_only)],
    "idempotency-batching": [(transaction_service, "can_be_batched", _return_false)],
    "range-digests": [(RangeReader, "_read_by_digest", _return_none_async)],
    "range-summaries": [(SummaryCache, "reserve", _return_none)],
    "summary-updates": [(Interval, "is_worth_updating", _return_false)],
    "prepared-ballots": [(PreparedBallots, "take", _return_none)],
    "skipped-prepares": [(FastPathRules, "may_skip_prepare", _return_false)],
    "shared-prepares": [(primary, "is_plain_put", _return_false)],
    "comparing-prepares": [(FastPathRules, "may_share_prepare", _return_false)],
    "transaction-groups": [(transaction_service.TransactionService, "_may_join_group", _return_false)],
    "joint-confirmation": [(StepRunner, "check_locally", _return_none)],
    "early-replies": [(forwarder, "choose_witnesses", _return_none), (lock_proxy, "choose_witnesses", _return_none)],
    "range-preparation": [(SummaryPreparer, "note", _return_none)],
    "direct-reads": [(FileStore, "read_direct", lambda *_, **__: UNSET)],
    "rejection-delay": [(RejectionDelay, "on_rejection", lambda *_: 0.0)],
}
"""For each optimisation, the (class or module, attribute, replacement) triples that turn it off."""


@contextmanager
def turned_off(name: str) -> Iterator[None]:
    """Apply an optimisation's patches in the `with` block. Raise AttributeError if a patched name no longer exists."""
    with ExitStack() as stack:
        for owner, attribute, replacement in PATCHES[name]:
            stack.enter_context(patch.object(owner, attribute, replacement))
        yield


if __name__ == "__main__":
    # The early journal flush after bulk writes would run during the other cluster's round, and slow that one down.
    with turned_off(sys.argv.pop(1)), patch.object(flusher, "FLUSH_AFTER_BULK_S", flusher.FLUSH_AFTER_S):
        sys.exit(main())
