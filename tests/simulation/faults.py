"""Mutation tests that prove that the simulator can find bugs.

Each mutant removes one rule from the product with a small patch, and has the options under which the resulting bug
shows soonest. For a rule that only ensures progress, `draw_liveness_options(seed, shape)` gives such options. Seeds are
tried in order until one reports a violation. `python -m tests.simulation.faults` runs all mutants, or only those named
as arguments. The replacement functions are in the files named *_patches.py.
"""

import asyncio
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from time import process_time
from typing import Any
from unittest.mock import AsyncMock, patch

from kvstore.backends.cluster.watch_progress import CheckedStream, ProgressRequests
from kvstore.client.mirrors.follower import Follower
from kvstore.client.mirrors.held_changes import HeldChanges
from kvstore.client.mirrors.subscription import Subscription
from kvstore.cluster.commands import batches, prefix_deletes
from kvstore.cluster.commands.command import Kind
from kvstore.cluster.commands.execution import Executor
from kvstore.cluster.commands.pipeline import Pipeline
from kvstore.cluster.commands.retries import recorded_responses
from kvstore.cluster.commands.retries.change_ids import ChangeIds
from kvstore.cluster.commands.retries.replays import Replays
from kvstore.cluster.commands.retries.service import Retries
from kvstore.cluster.commands.sessions import Sessions
from kvstore.cluster.coordination.driver import ProtocolDriver
from kvstore.cluster.coordination.fencing.granted_fences import GrantedFences
from kvstore.cluster.coordination.forwarding.forwarding import ForwardedWrites
from kvstore.cluster.coordination.reading.key_reader import KeyReader, _ReadRun
from kvstore.cluster.coordination.reading.listing import KeyLister
from kvstore.cluster.coordination.weak_writing.displaced_writes import DisplacedWrites
from kvstore.cluster.coordination.weak_writing.handover import Handover
from kvstore.cluster.coordination.weak_writing.hints import HintedHandoff
from kvstore.cluster.coordination.weak_writing.minority_writes import MinorityWrites
from kvstore.cluster.coordination.weak_writing.weak_write_run import WeakWriteContext, WeakWriteRun
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts
from kvstore.cluster.history.enforcement import PolicyEnforcer
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.link.relay import Relays
from kvstore.cluster.membership import sickness
from kvstore.cluster.membership.directory_state import DirectoryState
from kvstore.cluster.membership.health import PeerHealth
from kvstore.cluster.membership.topology import MembershipChange, Topology
from kvstore.cluster.model import changes, operations
from kvstore.cluster.model.changes import Merge, PutChange
from kvstore.cluster.model.consistency import Site
from kvstore.cluster.model.coverage import Coverage
from kvstore.cluster.model.history import History, PreparedChange
from kvstore.cluster.model.intents import ResolveIntent
from kvstore.cluster.model.outbox import Base, RetiredRuns
from kvstore.cluster.model.requests import ALWAYS
from kvstore.cluster.outbox import delivery, progress
from kvstore.cluster.outbox.listings import OutboxListings
from kvstore.cluster.outbox.progress import DeliveryProgress
from kvstore.cluster.outbox.service import Outbox
from kvstore.cluster.outbox.store import KeyOutbox, OutboxStore
from kvstore.cluster.outbox.sweeper import MarkerSweeper
from kvstore.cluster.protocol import reader
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.prepared import BallotExpiry, PreparedBallots
from kvstore.cluster.protocol.quorum import JointVotes
from kvstore.cluster.protocol.reader import StrongRead
from kvstore.cluster.protocol.writes import retries, witness
from kvstore.cluster.protocol.writes.proposer import Proposer
from kvstore.cluster.rebalancing.rebalancer import Rebalancer
from kvstore.cluster.rebalancing.stream import PartitionStream
from kvstore.cluster.rebalancing.topology_register import TopologyRegister
from kvstore.cluster.recovery.startup_check import StartupCheck
from kvstore.cluster.repair.tombstone_gc.collector import TombstoneCollector
from kvstore.cluster.repair.tombstone_gc.fences import FenceRetirer
from kvstore.cluster.repair.tombstone_gc.patch_marks import PatchMarks
from kvstore.cluster.replica.filters.key_filter import KeyFilter
from kvstore.cluster.replica.partition_operations import PartitionOperations
from kvstore.cluster.replica.record_cache import RecordCache
from kvstore.cluster.replica.replica import Replica
from kvstore.cluster.replica.states import KeyStates
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.snapshots.marks import RangeMarks
from kvstore.cluster.snapshots.open_snapshots import ReplicaSnapshot
from kvstore.cluster.transactions import group_runner
from kvstore.cluster.transactions.group import Group
from kvstore.cluster.transactions.service import TransactionService
from kvstore.cluster.transactions.transaction import Transaction
from kvstore.cluster.watching.change_log import ChangeLog
from kvstore.cluster.watching.coverage import PrefixCoverage
from kvstore.cluster.watching.events import purged_tombstone
from kvstore.cluster.watching.feed import EventFeed
from kvstore.cluster.watching.log_tailer import LogTailer
from kvstore.cluster.watching.prefix_cache import PrefixCaches
from kvstore.cluster.watching.progress import ProgressRounds
from kvstore.storage.ballot import NONE
from kvstore.storage.log_finding import LogFinding
from tests.simulation import (
    bounded_patches,
    command_patches,
    coordinator_failures,
    group_patches,
    group_scenarios,
    large_sites,
    local_quorums,
    mirror_patches,
    mirror_scenarios,
    mutant_patches,
    outbox_carts,
    outbox_clients,
    outbox_markers,
    outbox_sessions,
    partitions,
    patch_scenarios,
    quorum_scenarios,
    scenarios,
    weak_races,
)
from tests.simulation.history import Violation
from tests.simulation.liveness.shapes import EQUALLY_SLOW, RECOVERY, draw_liveness_options
from tests.simulation.options import SimulationOptions, draw_partition_options, with_forgetting
from tests.simulation.protocol.recovery_clock_model import JumpsAhead
from tests.simulation.runner import run_seed
from tests.simulation.world import Script

SEEDS_MAX = 150
"""Each mutant must be caught within this many seeds."""


@dataclass(frozen=True)
class Mutant:
    """The product with one rule removed, and the simulation that should expose the bug."""

    name: str
    rule: str
    """The rule that the patches remove."""
    consequence: str
    """What goes wrong without the rule."""
    patches: Callable[[], list[Any]]
    options: SimulationOptions
    script: Script | None = None


ROUGH = SimulationOptions(
    clients=6,
    keys=1,
    duration_s=8.0,
    think_s=0.08,
    timeout_s=1.0,
    reads=4.0,
    puts=3.0,
    deletes=0.0,
    cas_writes=3.0,
    delay_s=0.003,
    tail=0.15,
    tail_s=0.2,
    loss=0.02,
    reordering=True,
)
"""Many concurrent clients on one key, and a network that loses and delays frames."""
PARTITIONED = replace(ROUGH, network_splits_rate=0.8, network_fault_s=1.0)
DUELING_PROPOSERS = replace(
    ROUGH,
    network_splits_rate=3.0,
    network_fault_s=0.6,
    loss=0.1,
    disconnects=0.03,
    timeout_s=0.6,
    think_s=0.05,
    reads=6.0,
    puts=1.0,
    cas_writes=6.0,
)
"""Accepts reach only a minority, and proposers cannot see each other."""
KILLED = replace(ROUGH, kills_rate=0.8, kill_all=0.5, down_s=0.3, commit_s=0.01)


_REBALANCING = replace(
    scenarios.ONE_NODE, spares=3, operators=1, changes_rate=2.0, clients=4, think_s=0.2, duration_s=8.0
)
_LOCKS = replace(ROUGH, clients=1, lock_clients=5, think_s=0.2, fenced=0.6, late_holders=0.6, duration_s=15.0, loss=0.0)
_TOMBSTONE_GC = replace(
    ROUGH,
    clients=4,
    keys=30,
    reads=3.0,
    puts=4.0,
    cas_writes=0.0,
    deletes=5.0,
    duration_s=15.0,
    think_s=0.1,
    loss=0.12,
    tail=0.0,
    aggressive_gc=True,
    purge_after_s=0.3,
    clock_offset_max_s=1.0,
    anti_entropy_interval_s=10.0,
)
"""One replica misses deletes, and keys stay untouched for long enough that the miss shows."""
_HIDDEN_ROLLBACKS = replace(
    ROUGH, hidden_rollbacks_rate=2.0, down_s=0.7, duration_s=12.0, loss=0.0, tail=0.0, clock_offset_max_s=1.0
)
_STATE_LOSS = replace(
    ROUGH,
    duration_s=15.0,
    kills_rate=1.0,
    wipes=6.0,
    down_s=0.1,
    network_splits_rate=0.8,
    network_fault_s=1.0,
    loss=0.05,
    clock_offset_max_s=1.0,
)

_TRANSACTIONS = replace(
    coordinator_failures.QUIET, transaction_clients=5, keys=2, duration_s=2.0, think_s=0.1, delay_s=0.003
)
_GROUPS = replace(_TRANSACTIONS, transaction_clients=0, group_clients=2, think_s=0.2, timeout_s=1.0)
_DISTURBED_GROUPS = replace(_GROUPS, duration_s=4.0, tail=0.03, loss=0.02, coordinator_crashes=0.3, down_s=0.8)
_PROGRESS = replace(draw_partition_options(0, "progress"), nodes=3, keys=2, delay_s=0.016)
_LATER_WRITE = replace(_PROGRESS, keys=6, partition_client="later write")
_SCRIPTED_PARTITION = replace(_PROGRESS, partition_client="", timeout_s=5.0)
_OUTBOX = replace(
    PARTITIONED, clients=0, outbox_clients=3, think_s=0.3, kills_rate=0.4, down_s=0.3, sweep_every_s=5.0, tail=0.05
)
_REQUEST_IDS = replace(ROUGH, request_ids=1.0)
_RACES = replace(coordinator_failures.QUIET, race_clients=3, duration_s=2.0, think_s=0.1, delay_s=0.003)
_SNAPSHOT_LISTINGS = replace(_TRANSACTIONS, snapshot_listings=0.3)
_MIRRORS = replace(PARTITIONED, clients=2, keys=3, duration_s=3.0, loss=0.0, mirror_clients=3, mirror_delay_s=0.3)
_ATOMIC_MIRRORS = replace(_TRANSACTIONS, keys=4, mirror_clients=3, atomic_mirrors=1.0, mirror_delay_s=0.05)
_QUORUMS = replace(coordinator_failures.QUIET, quorum_clients=4, duration_s=4.0, think_s=0.1, delay_s=0.005)
_LOSSY_QUORUMS = replace(_QUORUMS, loss=0.1, timeout_s=0.5, think_s=0.05)
HISTORY = replace(coordinator_failures.QUIET, history_clients=4, duration_s=3.0, think_s=0.1, delay_s=0.003)


_BOUNDED = SimulationOptions(clients=0, bounded_clients=3, duration_s=8.0, think_s=0.3, timeout_s=1.0, down_s=0.7)
_COMMANDS = replace(
    PARTITIONED,
    clients=0,
    duration_s=4.0,
    think_s=0.1,
    tail=0.05,
    kills_rate=0.3,
    down_s=0.5,
    skew_s=0.5,
    sweep_every_s=2.0,
)

MUTANTS = (
    Mutant(
        "accept-below-the-promise",
        "A replica accepts no ballot below its promise.",
        "Two conditional writes both succeed, and one is lost.",
        lambda: [patch.object(Acceptor, "may_accept", mutant_patches.accept_ignoring_promise)],
        DUELING_PROPOSERS,
    ),
    Mutant(
        "relay-past-a-promise",
        "A record that is copied between replicas must respect promises like any accept.",
        "A value that was not chosen appears after the chosen one.",
        lambda: [patch.object(Acceptor, "may_accept", mutant_patches.relay_ignoring_promise)],
        scenarios.SLOW_ANTI_ENTROPY,
        scenarios.write_back_below_a_promise,
    ),
    Mutant(
        "ack-before-commit",
        "A replica replies only after the state in its reply is committed.",
        "An acknowledged write is lost in a power cut.",
        lambda: [patch.object(Replica, "_reply", mutant_patches.reply_before_commit)],
        replace(KILLED, commit_s=0.1, keys=4, kill_all=1.0, weak_writes=3.0),
    ),
    Mutant(
        "keys-on-disk-taken-for-new",
        "The disk lookup is skipped only for keys that are not stored.",
        "An acknowledged write is lost after a restart.",
        lambda: [patch.object(KeyFilter, "fill", mutant_patches.skip_filling_filter)],
        KILLED,
    ),
    Mutant(
        "refill-forgets-cached-keys",
        "A refilled key filter includes the keys that are cached but not on disk yet.",
        "An acknowledged write is lost once its key leaves the cache.",
        lambda: [patch.object(RecordCache, "__iter__", lambda _: iter(()))],
        replace(ROUGH, keys=30, batches=0.5, commit_s=0.05, cache_bytes_max=2_000, refills_filters=True),
    ),
    Mutant(
        "ballot-reused-after-restart",
        "A ceiling above a ballot is on disk before the ballot leaves the node.",
        "One ballot is used for two values.",
        lambda: [
            patch.object(BallotClock, "__init__", mutant_patches.init_without_ceiling),
            patch.object(BallotClock, "check_durable", mutant_patches.always_durable),
            patch.object(BallotClock, "now_ms", mutant_patches.frozen_time),
        ],
        replace(DUELING_PROPOSERS, kills_rate=3.0, down_s=0.1, weak_writes=3.0, commit_s=0.002),
    ),
    Mutant(
        "read-without-write-back",
        "A strong read that finds the newest value on a minority first writes it to a majority.",
        "A read returns a value, and a later read returns the previous one.",
        lambda: [patch.object(StrongRead, "write_back", mutant_patches.skip_write_back)],
        DUELING_PROPOSERS,
    ),
    Mutant(
        "own-value-reported-as-conflict",
        "A proposer that retries recognizes its own value.",
        "An applied write is reported as a conflict.",
        lambda: [
            patch.object(Proposer, "is_own", mutant_patches.never_own_value),
            patch.object(Proposer, "is_uncertain", mutant_patches.never_own_value),
        ],
        DUELING_PROPOSERS,
    ),
    Mutant(
        "refusals-taken-for-a-no",
        "Once an accept was sent, refusals do not prove that the write was not applied.",
        "A write is applied twice, or is reported as failed and then read.",
        lambda: [patch.object(Proposer, "note_failed_accept", mutant_patches.treat_refusals_as_not_applied)],
        DUELING_PROPOSERS,
    ),
    Mutant(
        "cached-ballot-shared",
        "A key has one proposal at a time, and a prepared ballot is used only once.",
        "One ballot is used for two values.",
        lambda: [
            patch.object(Primary, "submit", mutant_patches.submit_without_queueing),
            patch.object(Primary, "release", mutant_patches.skip_release),
            patch.object(PreparedBallots, "take", mutant_patches.take_without_removing),
        ],
        ROUGH,
    ),
    Mutant(
        "conditions-go-blind",
        "Only an unconditional put may be proposed without reading the current value.",
        "Two conditional writes both succeed, and one is lost.",
        lambda: [
            patch(
                "kvstore.cluster.coordination.writing.primary.is_plain_put", mutant_patches.is_put_ignoring_condition
            ),
            patch.object(PreparedBallots, "take", lambda *_: None),
        ],
        replace(
            ROUGH,
            keys=20,
            loss=0.0,
            tail=0.0,
            think_s=0.1,
            cas_writes=9.0,
            duration_s=20.0,
        ),
    ),
    Mutant(
        "second-proposer-after-silence",
        "A write that may have reached a primary is not forwarded to another node.",
        "A write is applied twice.",
        lambda: [patch.object(ForwardedWrites, "_on_reply", mutant_patches.treat_lost_reply_as_not_sent)],
        replace(PARTITIONED, loss=0.05, disconnects=0.02),
    ),
    Mutant(
        "silence-taken-for-a-no",
        "A primary that does not reply may have applied the write.",
        "A write is reported as not applied, and then read.",
        lambda: [patch.object(ForwardedWrites, "_report_unknown", mutant_patches.report_unknown_as_not_applied)],
        PARTITIONED,
    ),
    Mutant(
        "batch-handed-over-twice",
        "The puts of a batch that may have reached a primary are not forwarded to another node.",
        "The puts are applied twice.",
        lambda: [patch.object(ForwardedWrites, "_on_reply", mutant_patches.treat_lost_reply_as_not_sent)],
        replace(PARTITIONED, loss=0.05, disconnects=0.02, batches=0.5),
    ),
    Mutant(
        "silence-taken-for-a-no-to-a-batch",
        "A primary that does not reply may have applied the puts of a batch.",
        "A write is reported as not applied, and then read.",
        lambda: [patch.object(ForwardedWrites, "_report_unknown", mutant_patches.report_unknown_as_not_applied)],
        replace(PARTITIONED, batches=0.5),
    ),
    Mutant(
        "early-reply-without-witness",
        "A coordinator uses an early reply only once its witness has accepted the same ballot.",
        "A write that only the primary has accepted is acknowledged.",
        lambda: [patch.object(witness, "confirms", lambda reply, ballot: True)],
        replace(DUELING_PROPOSERS, delay_s=0.02, timeout_s=1.0),
    ),
    Mutant(
        "deferred-write-not-stored",
        "A deferred write is on its coordinator's disk before it is acknowledged.",
        "A weak write whose merge fails is lost.",
        lambda: [patch.object(KeyStates, "store_displaced", lambda self, key, record, on_durable: on_durable())],
        scenarios.SLOW_ANTI_ENTROPY,
        scenarios.defer_at_a_cut_off_node,
    ),
    Mutant(
        "displaced-write-forgotten",
        "A replica keeps a weak write that a strong write displaces.",
        "An older value replaces an acknowledged weak write.",
        lambda: [patch.object(Acceptor, "displaces", mutant_patches.never_displace)],
        scenarios.SLOW_ANTI_ENTROPY,
        scenarios.displace_the_only_copy,
    ),
    Mutant(
        "touch-supersedes-weak-write",
        "A touch keeps the version of the value whose TTL it renews.",
        "A touch brings back a value that a weak write has replaced.",
        lambda: [patch("kvstore.cluster.model.operations.keeps_value_version", lambda _: False)],
        scenarios.SLOW_ANTI_ENTROPY,
        weak_races.touch_while_the_only_copy_is_away,
    ),
    Mutant(
        "edit-supersedes-pending-weak-write",
        "A weak write whose client is still waiting is applied on top of atomic operations that missed it.",
        "A weak write that a majority acknowledged is lost.",
        lambda: [
            patch.object(Merge, "is_superseded_by", lambda merge, base: base.value_version >= merge.record.version)
        ],
        _RACES,
    ),
    Mutant(
        "weak-write-merged-twice",
        "A later write supersedes a weak write.",
        "A weak write is applied again after it was replaced.",
        lambda: [patch.object(Merge, "is_superseded_by", lambda merge, base: base.version == merge.record.version)],
        replace(PARTITIONED, weak_writes=4.0),
    ),
    Mutant(
        "hint-dropped",
        "A hint is kept until its replica has the write.",
        "An eventual write that exists only as a hint is lost.",
        lambda: [patch.object(HintedHandoff, "_enqueue", mutant_patches.drop_hint)],
        replace(
            ROUGH,
            nodes=5,
            partitions=8,
            clients=3,
            keys=60,
            think_s=0.2,
            reads=1.0,
            puts=0.0,
            cas_writes=0.0,
            eventual_writes=8.0,
            network_splits_rate=1.0,
            network_fault_s=12.0,
            loss=0.0,
            tail=0.0,
        ),
    ),
    Mutant(
        "purge-before-all-hold-it",
        "All replicas are compared before a tombstone is purged.",
        "A deleted value comes back, or an acknowledged value counts as deleted.",
        lambda: [patch.object(TombstoneCollector, "_compare", mutant_patches.skip_comparison)],
        _TOMBSTONE_GC,
    ),
    Mutant(
        "vote-after-amnesia",
        "A replica that has lost state does not vote.",
        "An acknowledged write is lost.",
        lambda: [patch.object(StartupCheck, "_loss_reason", mutant_patches.never_detect_loss)],
        _STATE_LOSS,
    ),
    Mutant(
        "old-folder-asks-only-a-majority",
        "A node on a copied data directory must hear from one peer of every majority that it was part of.",
        "Writes are lost when the only peer that is up has missed them too.",
        lambda: [patch.object(DirectoryState, "is_copy", lambda *_: False)],
        _HIDDEN_ROLLBACKS,
    ),
    Mutant(
        "doubtful-log-asks-only-a-majority",
        "A node that may have lost its log must hear from one peer of every majority that it was part of.",
        "Writes are lost when the only peer that is up has missed them too.",
        lambda: [patch.object(LogFinding, "doubt", "")],
        replace(_HIDDEN_ROLLBACKS, loses_logs=True),
    ),
    Mutant(
        "copy-taken-for-its-node",
        "Only the process that responds at a member's address counts as that member.",
        "Intact nodes recover forever, and clients read values that were written to a clone.",
        lambda: [patch("kvstore.cluster.link.handshake.check_caller_identity", lambda *_: None)],
        replace(ROUGH, clones_rate=1.0, duration_s=12.0, clock_offset_max_s=1.0),
    ),
    Mutant(
        "expiry-not-settled",
        "A strong read commits the deletion of a value that it finds expired.",
        "An expired value reappears on a node whose clock is behind.",
        lambda: [
            patch("kvstore.cluster.coordination.reading.key_reader.needs_read_back", mutant_patches.never_read_back),
            patch.object(_ReadRun, "_on_result", mutant_patches.hide_expired_value),
        ],
        replace(ROUGH, expiring=0.7, skew_s=2.0, deletes=0.0, duration_s=15.0, keys=3),
    ),
    Mutant(
        "fence-reset-on-release",
        "A lock keeps its fencing token after a release, and the token grows with time.",
        "A later holder gets a lower fencing token.",
        lambda: [
            patch("kvstore.cluster.model.locks.lock.after_release", mutant_patches.release_and_reset_fence),
            patch("kvstore.cluster.model.locks.lock.after_acquire", mutant_patches.acquire_without_clock),
        ],
        _LOCKS,
    ),
    Mutant(
        "lease-broken-early",
        "A grant is observed for its whole lease before another client may take the lock.",
        "Two clients hold one lock.",
        lambda: [patch("kvstore.cluster.model.locks.lease_tracker._expiry_s", mutant_patches.early_expiry)],
        _LOCKS,
    ),
    Mutant(
        "fence-not-looked-at",
        "A key rejects a request with a lower fencing token than it has seen.",
        "A former holder overwrites the work of the next one.",
        lambda: [patch("kvstore.cluster.model.changes.highest_fence_seen", mutant_patches.ignore_seen_fences)],
        _LOCKS,
    ),
    Mutant(
        "finish-without-both-majorities",
        "While a partition moves, a quorum also needs a majority of the new replicas.",
        "A write to a key that was already streamed is lost.",
        lambda: [patch.object(JointVotes, "__call__", mutant_patches.count_only_old_replicas)],
        scenarios.ONE_NODE,
        scenarios.write_behind_the_stream,
    ),
    Mutant(
        "vote-before-the-stream-is-whole",
        "The new replicas take over only after streaming has finished.",
        "Keys are lost.",
        lambda: [patch("kvstore.cluster.rebalancing.readiness.is_streamed", lambda *_: True)],
        _REBALANCING,
    ),
    Mutant(
        "late-accept-of-a-removed-node",
        "A node rejects requests from outdated epochs.",
        "A node that was given up as dead comes back, and its vote completes an outdated majority.",
        lambda: [
            patch.object(Topology, "serves", lambda *_: True),
            patch("kvstore.cluster.link.local_node.allows_previous_epoch", lambda _: True),
        ],
        scenarios.THREE_NODES,
        scenarios.reconnect_the_replaced_node,
    ),
    Mutant(
        "two-commits-at-once",
        "A majority of the members decides which membership change begins.",
        "Two topologies have the same epoch.",
        lambda: [patch.object(TopologyRegister, "update", mutant_patches.adopt_topology_without_vote)],
        scenarios.THREE_NODES,
        scenarios.commit_twice,
    ),
    Mutant(
        "abort-after-the-last-step",
        "A membership change cannot be aborted after the switch to the new replicas.",
        "Writes that only the new replicas accepted are lost.",
        lambda: [
            patch.object(MembershipChange, "may_abort", property(mutant_patches.may_abort_until_done)),
            patch("kvstore.cluster.membership.epochs.abort_change", mutant_patches.abort_even_after_switch),
        ],
        scenarios.ONE_NODE,
        scenarios.abort_after_the_last_step,
    ),
    Mutant(
        "abort-beside-the-last-step",
        "A topology that may have been chosen is never overwritten.",
        "Some nodes finish a membership change, and others roll it back.",
        lambda: [patch.object(TopologyRegister, "apply_update", lambda _, current, function: function(current))],
        scenarios.THREE_NODES,
        scenarios.abort_beside_the_last_step,
    ),
    Mutant(
        "moved-rows-kept",
        "A replica deletes the partitions that it no longer holds.",
        "The disk space of moved partitions is never freed.",
        lambda: [patch.object(PartitionOperations, "drop", mutant_patches.skip_drop)],
        _REBALANCING,
    ),
    Mutant(
        "reads-not-confirmed",
        "A key that a transaction only reads must be unchanged after all other keys are locked.",
        "Write skew occurs, and snapshots show half of a transfer.",
        lambda: [
            patch("kvstore.cluster.transactions.transaction.Transaction", mutant_patches.TransactionThatTrustsItsReads)
        ],
        _TRANSACTIONS,
    ),
    Mutant(
        "batch-ignores-records",
        "A batch commits only if the idempotency records of its members are absent.",
        "A retry that joins a batch is applied a second time.",
        lambda: [patch("kvstore.cluster.transactions.batch_transaction.RECORD_ABSENT", ALWAYS)],
        replace(_TRANSACTIONS, idempotency_keys=1.0),
    ),
    Mutant(
        "group-lists-one-intent",
        "The record of a group lists all intents of each member that commits.",
        "A transaction is applied to only one of its keys.",
        lambda: [patch.object(Group, "add", group_patches.add_only_first_key)],
        _GROUPS,
    ),
    Mutant(
        "group-takes-late-member",
        "A member that is ready only after the commit was sent is left out.",
        "It is acknowledged, but its intents are rolled back.",
        lambda: [patch.object(Group, "add", group_patches.add_after_seal)],
        _DISTURBED_GROUPS,
    ),
    Mutant(
        "group-lists-failed-member",
        "The record of a group lists no intent of a member that has failed.",
        "Half of a failed transaction is applied if its rollback is lost.",
        lambda: [patch.object(Transaction, "_lock_all", group_patches.list_intents_of_failed_member)],
        coordinator_failures.QUIET,
        partial(group_scenarios.pause_at_commit, is_commit_sent=True),
    ),
    Mutant(
        "group-unknown-taken-for-abort",
        "If the commit of a group gets no reply, the outcome of each member is unknown.",
        "A member that has committed is reported as not applied, or runs again.",
        lambda: [patch.object(group_runner, "store_outcome", group_patches.take_unknown_for_abort)],
        coordinator_failures.QUIET,
        partial(group_scenarios.pause_at_commit, is_commit_sent=True),
    ),
    Mutant(
        "group-ignores-abort",
        "No member commits if another node has aborted the group.",
        "A coordinator that was paused acknowledges members whose intents were rolled back.",
        lambda: [patch.object(group_runner, "store_outcome", group_patches.ignore_abort)],
        coordinator_failures.QUIET,
        partial(group_scenarios.pause_at_commit, is_commit_sent=False),
    ),
    Mutant(
        "summaries-not-compared",
        "A shared prepare counts only if the replicas that promised hold the primary's record.",
        "A primary that missed a write applies a change to the value before it.",
        lambda: [
            patch(
                "kvstore.cluster.coordination.writing.strong_rounds.prepared_from",
                mutant_patches.prepared_ignoring_summaries,
            )
        ],
        scenarios.SLOW_ANTI_ENTROPY,
        scenarios.create_at_a_primary_that_missed_the_key,
    ),
    Mutant(
        "decision-forgotten",
        "The outcome of a transaction whose coordinator crashed is read from its transaction record.",
        "Half of a transaction is applied.",
        lambda: [patch("kvstore.cluster.transactions.transaction.resolve", mutant_patches.presume_abort)],
        coordinator_failures.QUIET,
        partial(coordinator_failures.check_failures_do_not_block, failure="killed", steps=range(4, 7)),
    ),
    Mutant(
        "late-prepare",
        "A transaction's outcome commits only the exact intents that it names.",
        "An intent that arrives again late is applied a second time.",
        lambda: [patch.object(ResolveIntent, "commits", lambda resolve, _: resolve.committed != NONE)],
        coordinator_failures.QUIET,
        coordinator_failures.resend_intent,
    ),
    Mutant(
        "commit-after-abort",
        "An attempt that another node has aborted cannot commit.",
        "A coordinator that was paused acknowledges a transaction that is not applied.",
        lambda: [patch("kvstore.cluster.model.intents.txn_record_of", mutant_patches.txn_record_without_aborts)],
        coordinator_failures.QUIET,
        partial(coordinator_failures.check_failures_do_not_block, failure="paused", steps=range(3, 4)),
    ),
    Mutant(
        "repetition-not-recognised",
        "All attempts with the same idempotency key share one transaction record.",
        "A transaction is applied twice.",
        lambda: [patch.object(TransactionService, "_with_record", mutant_patches.with_new_record)],
        replace(_TRANSACTIONS, idempotency_keys=1.0),
    ),
    Mutant(
        "request-log-not-read",
        "An attempt looks for its request id in the key's request log.",
        "A retry is applied a second time.",
        lambda: [patch.object(retries, "look_up", lambda *_: retries.RequestStatus.NEW)],
        _REQUEST_IDS,
    ),
    Mutant(
        "refusal-not-logged",
        "The refusal of a conditional write is logged.",
        "A write is applied after it was reported as failed.",
        lambda: [patch.object(retries, "with_logged_refusal", lambda _, base: base)],
        replace(_REQUEST_IDS, deletes=4.0),
    ),
    Mutant(
        "request-log-not-inherited",
        "A record that skipped the prepare inherits the request log of the record that it replaces.",
        "A retry after a weak write is applied a second time.",
        lambda: [patch.object(Acceptor, "with_requests_of", lambda _, record, earlier: record)],
        replace(_REQUEST_IDS, weak_writes=8.0),
    ),
    Mutant(
        "dropped-requests-not-remembered",
        "A request that may have been dropped from the request log has an unknown outcome.",
        "A retry on a busy key is applied a second time.",
        lambda: [patch.object(retries, "ENTRIES_MAX", 2), patch.object(retries, "is_forgotten", lambda *_: False)],
        _REQUEST_IDS,
    ),
    Mutant(
        "retry-skips-the-prepare",
        "Only a fresh first attempt at the key's owner skips the prepare.",
        "A retry is applied a second time.",
        lambda: [patch.object(UnpreparedPuts, "may_skip_prepare", lambda *_: True)],
        replace(_REQUEST_IDS, loss=0.0, tail=0.0),
    ),
    Mutant(
        "edit-handed-over-twice",
        "An atomic operation that may have reached its primary is not forwarded to another node.",
        "An atomic operation is applied twice.",
        lambda: [patch("kvstore.cluster.coordination.forwarding.forwarding.AtomicOperation", PutChange)],
        replace(_TRANSACTIONS, disconnects=0.02),
    ),
    Mutant(
        "at-least-not-looked-at",
        "A read waits for the version that its session has seen.",
        "A client does not see its own write.",
        lambda: [patch("kvstore.cluster.routing.read_at_least", lambda _, reader, request: reader.read(request))],
        replace(_TRANSACTIONS, network_splits_rate=1.0),
    ),
    Mutant(
        "digest-without-tombstones",
        "The digest of a key range covers its tombstones.",
        "A listing omits a key because of a delete that no majority has, and a later read returns the key.",
        lambda: [patch("kvstore.storage.ranges.digest_of", mutant_patches.digest_without_tombstones)],
        scenarios.SLOW_ANTI_ENTROPY,
        scenarios.list_beside_a_partial_delete,
    ),
    Mutant(
        "digests-not-compared",
        "A listing returns the rows of one replica only if the digests of a quorum are equal.",
        "A listing shows a value that was never chosen, or one that has been replaced.",
        lambda: [patch("kvstore.storage.ranges.digest_of", lambda key, ballot: (1, 1))],
        replace(DUELING_PROPOSERS, listings=3.0),
    ),
    Mutant(
        "listing-not-sealed",
        "A replica has no vote in a snapshot listing if the range changed between its mark and the seal.",
        "A listing shows a write without an earlier write of another key.",
        lambda: [patch.object(RangeMarks, "_on_changes", mutant_patches.save_without_seal)],
        scenarios.SLOW_ANTI_ENTROPY,
        scenarios.write_between_the_marks,
    ),
    Mutant(
        "listing-reads-current-records",
        "The pages of a snapshot listing show the records at the mark.",
        "A listing shows half of a transfer.",
        lambda: [patch.object(RangeMarks, "_save", lambda *_: None)],
        _SNAPSHOT_LISTINGS,
    ),
    Mutant(
        "listing-skips-undecided-keys",
        "An attempt of a snapshot listing fails if a key has an intent or no majority.",
        "A listing omits a key that exists.",
        lambda: [patch.object(KeyLister, "snapshot_block", mutant_patches.block_without_undecided_keys)],
        replace(_SNAPSHOT_LISTINGS, commit_s=0.02),
    ),
    Mutant(
        "listing-loses-purged-keys",
        "A snapshot listing shows the old record of a key whose row has been purged since the mark.",
        "A listing omits a key that was deleted after its moment.",
        lambda: [patch.object(ReplicaSnapshot, "apply_preimages", mutant_patches.restore_stored_keys_only)],
        scenarios.QUICK_PURGES,
        scenarios.purge_between_two_pages,
    ),
    Mutant(
        "listing-hides-expired-values",
        "A snapshot listing omits an expired value only after a tombstone is chosen or the clocks have caught up.",
        "A value that a listing has omitted reappears on a node whose clock is behind.",
        lambda: [patch.object(KeyLister, "snapshot_block", mutant_patches.block_without_expired_values)],
        replace(
            _SNAPSHOT_LISTINGS,
            clients=4,
            transaction_clients=2,
            snapshot_listings=0.9,
            expiring=0.7,
            skew_s=2.0,
            deletes=0.0,
            duration_s=6.0,
        ),
    ),
    Mutant(
        "history-time-per-key",
        "All entries of a transaction have the same time.",
        "A rollback restores half of a transaction.",
        lambda: [patch.object(PreparedChange, "finish", mutant_patches.finish_with_own_time)],
        HISTORY,
    ),
    Mutant(
        "history-time-goes-back",
        "The time of an entry is not below that of the key's previous entry.",
        "A rollback restores a change without an earlier one.",
        lambda: [patch.object(History, "last_ms", 0)],
        replace(HISTORY, skew_s=0.5),
    ),
    Mutant(
        "history-time-before-its-policy",
        "The time of an entry is not below that of the last policy change.",
        "A node whose clock is behind writes entries that an earlier, lower limit removes.",
        lambda: [patch.object(Coverage, "changed_ms", 0)],
        replace(HISTORY, skew_s=1.0, policy_changes=0.05),
    ),
    Mutant(
        "history-policy-updated-from-a-copy",
        "An update of a policy takes the other settings from the very table that it replaces.",
        "A change of the size limit undoes a concurrent change of the history settings.",
        lambda: [patch.object(Policies, "change", mutant_patches.update_from_own_copy)],
        replace(HISTORY, policy_changes=0.05),
    ),
    Mutant(
        "history-trusts-old-versions",
        "The time in a version does not prove when an unrecorded write happened.",
        "A rollback keeps half of a transaction that ran while history was off.",
        lambda: [
            patch("kvstore.cluster.model.timeline.VERSION_LAG_MS", 0),
            patch.object(Policies, "__init__", mutant_patches.keep_ballots_across_policies),
        ],
        replace(HISTORY, think_s=0.4, policy_changes=0.2),
    ),
    Mutant(
        "history-written-for-one-key",
        "A transaction writes an entry for each key that it changes.",
        "An acknowledged change has no entry.",
        lambda: [patch.object(PolicyEnforcer, "_recording", mutant_patches.record_first_key_only)],
        HISTORY,
    ),
    Mutant(
        "history-skipped-in-single-writes",
        "The shortcut for plain writes follows the policy of the key.",
        "An acknowledged change has no entry.",
        lambda: [patch.object(Executor, "is_direct", lambda _, command: command.kind is Kind.WRITE)],
        HISTORY,
    ),
    Mutant(
        "history-skipped-in-batches",
        "The writes of a batch follow the policies of their keys.",
        "An acknowledged change has no entry.",
        lambda: [patch.object(Executor, "split", lambda _, operations, indexes: (indexes, []))],
        HISTORY,
    ),
    Mutant(
        "history-records-needless-deletes",
        "A delete of an absent key adds no entry.",
        "Repeated deletes push the last value out of the history.",
        lambda: [patch.object(History, "prepare_change", mutant_patches.prepare_every_delete)],
        HISTORY,
    ),
    Mutant(
        "history-erasure-forgotten",
        "An erased history remembers that it is incomplete.",
        "A rollback deletes a key that existed.",
        lambda: [patch.object(History, "erased", lambda self: History(self.key, has_leftovers=True))],
        replace(HISTORY, erasures=0.05),
    ),
    Mutant(
        "history-trimming-forgotten",
        "A history that has lost entries to its limit remembers that it is incomplete.",
        "A rollback deletes a key that existed.",
        lambda: [patch.object(History, "trimmed", mutant_patches.trim_and_stay_complete)],
        scenarios.SHORT_HISTORY,
        scenarios.roll_back_beyond_the_history,
    ),
    Mutant(
        "history-cleaner-deletes-pages",
        "The background work deletes only the pages and values that no entry needs.",
        "Entries disappear although they are within the limit.",
        lambda: [patch.object(History, "leftovers_end", property(lambda self: self.value_prefix + b"~"))],
        replace(HISTORY, keep_versions=30, duration_s=6.0),
    ),
    Mutant(
        "history-plan-skips-pages",
        "A plan reads the pages that reach back to its time.",
        "A rollback reports keys as unknown that it could restore.",
        lambda: [patch.object(History, "pages_back_to", lambda self, at_ms: [] if at_ms > 0 else list(self.pages))],
        HISTORY,
    ),
    Mutant(
        "old-ballot-beside-hidden-write",
        "A primary discards its old prepared ballots while a weak write may be hidden from it.",
        "An earlier weak write replaces a later strong one.",
        lambda: [patch.object(BallotExpiry, "_expire_if_in_doubt", lambda self: None)],
        _LATER_WRITE,
    ),
    Mutant(
        "minority-writes-not-reported",
        "A node reports in its heartbeats how long its weak writes have waited for a majority.",
        "An earlier weak write replaces a later strong one, although no node was silent.",
        lambda: [patch.object(MinorityWrites, "add", lambda *_, **__: None)],
        _LATER_WRITE,
    ),
    Mutant(
        "restart-ahead-of-the-clock",
        "After a crash, a node waits until its ballots are no longer ahead of its clock.",
        "Its weak write replaces a later write.",
        lambda: [
            patch.object(BallotClock, "restart_delay_s", lambda self: 0.0),
            patch("kvstore.cluster.runtime.ballot_clock.RESERVE_MS_MIN", 3_000),
        ],
        _LATER_WRITE,
    ),
    Mutant(
        "recovery-ahead-of-the-clock",
        "A recovery waits until the node's clock has reached its ballot.",
        "An earlier weak write replaces a later one, and a restore lowers the fencing tokens.",
        lambda: [patch("kvstore.cluster.recovery.rounds.ForgottenBallots", JumpsAhead)],
        scenarios.SLOW_ANTI_ENTROPY,
        scenarios.overwrite_hidden_writes_after_a_recovery,
    ),
    Mutant(
        "no-relay",
        "A node reaches a peer through a third member if their link is broken.",
        "Keys get two primaries, and their writes fail.",
        lambda: [patch.object(Relays, "_may_relay", lambda *_: False)],
        _PROGRESS,
    ),
    Mutant(
        "requests-stay-on-broken-link",
        "Requests that wait on a broken link end once a relay works.",
        "Later requests queue behind them until they time out.",
        lambda: [patch.object(Relays, "_close_direct_link", lambda *_: None)],
        replace(_SCRIPTED_PARTITION, delay_s=0.016),  # Distant nodes have different primaries.
        partitions.write_behind_transaction_on_broken_link,
    ),
    Mutant(
        "round-waits-for-silent-replica",
        "After a refusal, a round does not wait for a replica that seems to be down.",
        "A write times out although a majority is up.",
        lambda: [patch.object(ProtocolDriver, "_waits_in_vain", lambda *_: False)],
        _SCRIPTED_PARTITION,
        partitions.write_after_refusal_beside_silent_replica,
    ),
    Mutant(
        "unreachable-node-stays-primary",
        "A node to which no peer can connect gives up its role as primary.",
        "Keys get two primaries, and their writes fail.",
        lambda: [patch.object(PeerHealth, "is_unreachable", property(lambda _: False, lambda *_: None), create=True)],
        _SCRIPTED_PARTITION,
        partitions.write_beside_unreachable_primary,
    ),
    Mutant(
        "outbox-marker-not-read",
        "After a failed delivery, a node reads the marker and removes the changes that it covers.",
        "A change is applied twice.",
        lambda: [patch.object(delivery.Delivery, "_remove_delivered", mutant_patches.learn_markers_only)],
        _OUTBOX,
    ),
    Mutant(
        "outbox-adds-to-sent-change",
        "No increment is added to a change that may have been sent.",
        "The increment is lost.",
        lambda: [patch.object(OutboxStore, "_is_open", lambda *_: True)],
        _OUTBOX,
    ),
    Mutant(
        "outbox-estimate-from-replica",
        "While a delivery is in doubt, an estimate starts from the record from before it.",
        "A weak read counts a change twice.",
        lambda: [patch.object(Base, "or_newer", lambda self, current: current)],
        _OUTBOX,
    ),
    Mutant(
        "outbox-base-forgotten",
        "After a delivery, an estimate starts from its result until the replica has that too.",
        "A weak read misses a change.",
        lambda: [patch.object(Base, "or_newer", lambda self, current: self.record if self.is_in_doubt else current)],
        _OUTBOX,
    ),
    Mutant(
        "outbox-left-out-of-listings",
        "A listing includes or waits for the changes that its node has taken.",
        "A client does not find the key that it has just changed.",
        lambda: [patch.object(OutboxListings, "page", lambda self, request: self._lister.page(request))],
        outbox_carts.OPTIONS,
        outbox_carts.list_and_delete,
    ),
    Mutant(
        "outbox-patch-applied-on-arrival",
        "A weak patch takes effect at its provisional version.",
        "A patch from a cut-off node overwrites later edits.",
        lambda: [patch.object(operations, "apply_patches", mutant_patches.apply_patches_on_arrival)],
        patch_scenarios.OPTIONS,
        patch_scenarios.edit_through_faults,
    ),
    Mutant(
        "outbox-late-put-replaces-patches",
        "A late put or delete goes beneath the newer patches.",
        "A put from a cut-off node removes later edits.",
        lambda: [patch.object(changes, "beneath_patches", lambda *_: None)],
        patch_scenarios.OPTIONS,
        patch_scenarios.deliver_a_put_after_later_patches,
    ),
    Mutant(
        "outbox-patch-ignored-by-gc",
        "A waiting patch holds back the GC watermark.",
        "A deleted document comes back, or a patch is lost.",
        lambda: [patch.object(OutboxStore, "oldest_patch", lambda *_: None)],
        patch_scenarios.OPTIONS,
        patch_scenarios.purge_a_delete_before_an_older_patch_arrives,
    ),
    Mutant(
        "outbox-patch-is-no-minority-write",
        "A waiting patch makes the primaries discard their old ballots.",
        "A patch survives a strong put that was sent more than a second later.",
        lambda: [patch.object(OutboxStore, "longest_patch_wait_s", lambda _: 0.0)],
        patch_scenarios.OPTIONS,
        patch_scenarios.put_under_a_prepared_ballot,
    ),
    Mutant(
        "outbox-strong-write-overtakes-patch",
        "A strong write waits for the patches of its key in its node's outbox.",
        "A patch survives a later put at the same node.",
        lambda: [patch.object(KeyOutbox, "has_patches", False)],
        patch_scenarios.OPTIONS,
        patch_scenarios.put_right_after_a_patch_at_its_node,
    ),
    Mutant(
        "outbox-patch-marks-stay",
        "The marks of patches are removed once no older write can arrive.",
        "A document keeps its marks for ever.",
        lambda: [patch.object(PatchMarks, "note", lambda *_: None)],
        patch_scenarios.OPTIONS,
        patch_scenarios.remove_the_marks,
    ),
    Mutant(
        "outbox-change-survives-delete",
        "A weak delete cancels the earlier changes of its key in its node's outbox.",
        "A deleted key comes back.",
        lambda: [patch.object(delivery.Delivery, "cancel", lambda *_: None)],
        outbox_carts.OPTIONS,
        outbox_carts.list_and_delete,
    ),
    Mutant(
        "outbox-delivery-overtakes-delete",
        "A weak delete withdraws a delivery of its key that has not begun to commit.",
        "A deleted key comes back.",
        lambda: [patch.object(delivery.Delivery, "finish_or_withdraw", lambda *_: asyncio.sleep(0))],
        outbox_carts.OPTIONS,
        outbox_carts.delete_during_delivery,
    ),
    Mutant(
        "outbox-marker-shared-by-processes",
        "Each process numbers its changes under a marker of its own.",
        "After a restart, new changes count as delivered.",
        lambda: [patch.object(delivery.Delivery, "_marker_key", mutant_patches.marker_of_the_node)],
        _OUTBOX,
    ),
    Mutant(
        "outbox-progress-not-awaited",
        "A session's next request waits until the progress marker has passed its change.",
        "A session misses its own change.",
        lambda: [patch.object(DeliveryProgress, "_is_delivered", AsyncMock(return_value=True))],
        _OUTBOX,
    ),
    Mutant(
        "outbox-any-version-taken-for-delivery",
        "Without a majority, a session takes its version only from a replica that shows the delivery.",
        "A session misses its own change if another write came before the delivery.",
        lambda: [patch.object(progress, "_shows_delivery", lambda *_: True)],
        outbox_sessions.OPTIONS,
        outbox_sessions.cut_after_delivery,
    ),
    Mutant(
        "outbox-later-delivery-blocks-session",
        "A lock of a later delivery does not hide an earlier one.",
        "A session fails at a cut-off site whose replica has its change.",
        lambda: [patch.object(progress, "_shows_delivery", lambda _, stored, __: progress.intent_of(stored) is None)],
        outbox_sessions.OPTIONS,
        outbox_sessions.cut_during_later_delivery,
    ),
    Mutant(
        "outbox-delivered-below-provisional",
        "A delivery gives a key a higher version than the provisional ones of its changes.",
        "A read with at-least reports a delivered change as lost.",
        lambda: [patch.object(delivery, "TransactionRequest", mutant_patches.request_without_lower_bound)],
        _OUTBOX,
    ),
    Mutant(
        "outbox-base-hides-required-version",
        "An estimate starts from a record that satisfies at-least, so it waits while a delivery is in doubt.",
        "A session misses a change that another node has delivered.",
        lambda: [patch.object(KeyOutbox, "hides", lambda *_: False)],
        _OUTBOX,
    ),
    Mutant(
        "outbox-retired-run-not-recorded",
        "A run is recorded as retired before its markers are deleted.",
        "An old copy of a data directory applies its changes again.",
        lambda: [patch.object(RetiredRuns, "including", lambda self, *_: self)],
        outbox_markers.OPTIONS,
        outbox_markers.old_copy_returns,
    ),
    Mutant(
        "outbox-evicted-run-forgotten",
        "A time stands in for the retired runs that the record has no room for.",
        "A very old copy of a data directory applies its changes again.",
        lambda: [patch.object(RetiredRuns, "covers", lambda self, change: change.run in self.runs)],
        outbox_markers.OPTIONS,
        outbox_markers.very_old_copy_returns,
    ),
    Mutant(
        "outbox-retired-without-all-members",
        "A run is retired only after every member has reported its outbox.",
        "A member that was down loses a waiting change.",
        lambda: [
            patch.multiple(
                MarkerSweeper, _can_ask_all_members=lambda _: True, _ask_all_members=AsyncMock(return_value=[])
            )
        ],
        outbox_markers.OPTIONS,
        outbox_markers.member_returns_after_a_week,
    ),
    Mutant(
        "outbox-retired-past-waiting-change",
        "No run is retired while an older change waits anywhere.",
        "That change counts as delivered once the run is evicted.",
        lambda: [mutant_patches.outbox_summary_with(earliest_ms=1 << 62)],
        outbox_markers.OPTIONS,
        outbox_markers.change_outlasts_many_runs,
    ),
    Mutant(
        "outbox-idle-run-retired",
        "A running process keeps its markers.",
        "A delayed transaction applies a change again.",
        lambda: [mutant_patches.outbox_summary_with(runs=frozenset())],
        outbox_markers.OPTIONS,
        outbox_markers.idle_run_continues,
    ),
    Mutant(
        "outbox-left-behind",
        "A leaving node delivers its changes first.",
        "Acknowledged changes leave with the node.",
        lambda: [patch.object(Outbox, "acknowledged_count", lambda self: 0)],
        scenarios.ONE_SPARE,
        outbox_clients.leave_with_waiting_changes,
    ),
    Mutant(
        "restarted-neighbour-ignored",
        "a replica that restarted without a majority serves the weak requests of other nodes",
        "after a restart, a cut-off site with several nodes rejects most weak requests",
        lambda: [patch.object(PeerHealth, "unverified", lambda self, node_ids: [])],
        large_sites.OPTIONS,
        large_sites.restart_the_cut_off_site,
    ),
    Mutant(
        "deferred-write-vanishes",
        "a deferred write stays visible until the replica at its coordinator's site has it",
        "a weak read misses an earlier weak write through the same node",
        lambda: [patch.object(Handover, "counts_own_copy", lambda *_: True)],
        large_sites.OPTIONS,
        large_sites.merge_before_the_local_replica,
    ),
    Mutant(
        "sick-hung-disk-not-noticed",
        "a commit that is still running counts as a delay",
        "the keys of a primary whose disk hangs cannot be written",
        lambda: [patch.multiple(sickness, STALLED_COMMIT_S=inf, HUNG_S=inf, ALWAYS_HUNG_S=inf)],
        draw_liveness_options(22, "hung disk"),
    ),
    Mutant(
        "sick-ended-stall-forgotten",
        "a long commit counts until its verdict, even if it has ended",
        "between distant members, a primary whose disk stalls for a second at a time stays the primary",
        lambda: [
            patch.object(
                sickness.SicknessJudge, "_ended_stall_s", property(lambda _: 0.0, lambda *_: None), create=True
            )
        ],
        scenarios.THREE_NODES,
        scenarios.stall_a_distant_disk,
    ),
    Mutant(
        "sick-process-not-noticed",
        "a member measures how long it waits for a CPU",
        "requests wait for a starved primary",
        lambda: [patch.object(sickness, "PROCESS_DELAY_S_MIN", inf)],
        draw_liveness_options(22, "starved process"),
    ),
    Mutant(
        "sick-peer-not-believed",
        "every member takes a sick peer's word, and chooses another primary",
        "writes are still forwarded to the sick member",
        lambda: [patch.object(PeerHealth, "note_delays", mutant_patches.note_delays_without_sickness)],
        draw_liveness_options(22, "starved process"),
    ),
    Mutant(
        "sick-replica-preferred",
        "reads and listings ask a sick replica last",
        "they wait for a replica that is starved",
        lambda: [patch.object(PeerHealth, "read_penalty", lambda self, node_id: 0)],
        draw_liveness_options(22, "starved process"),
    ),
    Mutant(
        "sick-without-comparison",
        "a member is sick only if it is much slower than most others",
        "primaries move although all disks are equally slow",
        lambda: [patch.object(sickness, "is_much_slower", lambda own_s, others_ms: own_s > 0)],
        draw_liveness_options(22, EQUALLY_SLOW),
    ),
    Mutant(
        "sick-for-ever",
        "a member that has been well for a while is a primary again",
        "the other members keep all the work",
        lambda: [patch.multiple(sickness, PROBATION_S=inf, PROBATION_S_MAX=inf)],
        draw_liveness_options(22, RECOVERY),
    ),
    Mutant(
        "forgetting-retires-nothing",
        "a key forgets a fencing token only after all lower ones are retired",
        "a stale holder writes a key whose tombstone was purged",
        lambda: [
            patch.object(FenceRetirer, "_raise_marker", AsyncMock(return_value=True)),
            patch("kvstore.cluster.repair.tombstone_gc.fences.without_retired_fences", lambda state, _: state),
        ],
        with_forgetting(SimulationOptions(clients=0, think_s=0.2)),
    ),
    Mutant(
        "forgetting-keeps-cached-tokens",
        "every member checks old fencing tokens again after a purge",
        "a stale holder writes through a node that it has used before",
        lambda: [patch.object(GrantedFences, "evict_below", lambda self, number: None)],
        with_forgetting(SimulationOptions(clients=0, think_s=0.2)),
    ),
    Mutant(
        "mirror-reply-without-a-round",
        "the change logs are read after a progress request has arrived",
        "a mirror misses a write whose log entries are on their way",
        lambda: [patch.object(ProgressRounds, "request", mirror_patches.reply_at_once)],
        _MIRRORS,
    ),
    Mutant(
        "mirror-too-few-logs",
        "a round reads the log of one member of every majority",
        "a mirror at a node that is cut off claims to be current",
        lambda: [patch.object(LogTailer, "_intersects_all_quorums", lambda self, *node_ids: bool(node_ids))],
        _MIRRORS,
    ),
    Mutant(
        "mirror-pending-entries-ignored",
        "a round waits for the outcome of each logged write",
        "a mirror misses a write that only one log has shown",
        lambda: [patch.object(EventFeed, "wait_for_pending", AsyncMock())],
        _MIRRORS,
    ),
    Mutant(
        "mirror-undecided-records-ignored",
        "a key is read again while a member holds a record that may still be committed",
        "a mirror misses a write that was committed after the event feed's read",
        lambda: [patch.object(ProgressRounds, "_on_undecided", lambda *_: None)],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.commit_after_the_read,
    ),
    Mutant(
        "mirror-no-first-scan",
        "a scan finds the undecided records that are older than the watch",
        "a mirror misses a write that one replica had accepted before",
        lambda: [patch.object(PrefixCoverage, "_compare", lambda *_: None)],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.accept_before_the_watch,
    ),
    Mutant(
        "mirror-gap-ignored",
        "a member whose log had a gap counts only after another scan",
        "a mirror misses a write that the member accepted before its restart",
        lambda: [patch.object(PrefixCoverage, "_members_read", mirror_patches.count_members_despite_gaps)],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.accept_before_a_restart,
    ),
    Mutant(
        "mirror-recovery-leaves-no-gap",
        "a record from recovery makes a gap in the change log",
        "a mirror misses a write that is committed with that record",
        lambda: [patch.object(ChangeLog, "mark_gap", lambda *_: None)],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.restore_an_undecided_record,
    ),
    Mutant(
        "mirror-undecided-delete-sent",
        "a delete that no majority holds produces no event",
        "a mirror drops a later put with a lower version",
        lambda: [patch.object(EventFeed, "_on_absent", lambda self, key, entries: purged_tombstone(entries))],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.put_below_an_undecided_delete,
    ),
    Mutant(
        "mirror-late-put-sent",
        "the event feed drops the older puts of a key that a scan has found deleted",
        "a deleted key comes back",
        lambda: [patch.object(EventFeed, "drop_events_before", lambda *_: True)],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.log_a_deleted_put_late,
    ),
    Mutant(
        "mirror-old-read-sent",
        "a watch gets only the results of reads that began after it",
        "a deleted key comes back for good",
        lambda: [patch.object(PrefixCoverage, "_send", mirror_patches.send_to_all_subscribers)],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.join_during_a_read,
    ),
    Mutant(
        "mirror-reads-not-shared",
        "one read of an undecided key serves all earlier rounds",
        "rounds queue until they all time out",
        lambda: [patch.object(PrefixCoverage, "_read_undecided", mirror_patches.read_for_each_round)],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.read_slowly_for_many_rounds,
    ),
    Mutant(
        "mirror-check-dated-at-its-reply",
        "the age counts from the start of a check",
        "a delayed reply makes a mirror seem newer than it is",
        lambda: [patch.object(Follower, "_confirm", mirror_patches.date_check_at_its_reply)],
        _MIRRORS,
    ),
    Mutant(
        "mirror-confirmed-before-the-events",
        "a check is confirmed once its events are applied",
        "a reply overtakes an event",
        lambda: [patch.object(CheckedStream, "confirm_after", lambda self, needed, confirm: confirm())],
        _MIRRORS,
    ),
    Mutant(
        "mirror-shown-before-confirmation",
        "the contents of a new watch are hidden until their first confirmation",
        "an event that is older than the listing brings a deleted key back",
        lambda: [
            patch.object(Subscription, "begin_check", mirror_patches.show_contents_at_first_check),
            patch.object(ProgressRequests, "checking", mirror_patches.begin_check_before_any_event),
        ],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.delete_before_the_listing,
    ),
    Mutant(
        "mirror-compared-with-stale-cache",
        "a node's copy of a prefix makes a progress request before each comparison",
        "a mirror that reconnects goes back to an older value",
        lambda: [patch.object(PrefixCaches, "_catch_up", AsyncMock(return_value=True))],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.compare_with_a_lagging_cache,
    ),
    Mutant(
        "mirror-gets-no-intents",
        "a node tells an atomic mirror which keys each transaction has locked",
        "the mirror shows a part of a transaction",
        lambda: [patch.object(PrefixCoverage, "note_intent", lambda self, intent: None)],
        _ATOMIC_MIRRORS,
    ),
    Mutant(
        "mirror-releases-at-each-check",
        "an atomic mirror holds an event until a later check has brought the rest of its transaction",
        "the mirror shows a part of a transaction",
        lambda: [patch.object(HeldChanges, "_blocked", lambda *_: set())],
        _ATOMIC_MIRRORS,
    ),
    Mutant(
        "mirror-expiry-missed",
        "the first scan finds the values that have just expired",
        "a value that a node with a slower clock has listed stays in the mirror",
        lambda: [patch("kvstore.cluster.watching.coverage.JUST_EXPIRED_MS", 0)],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.list_at_a_slower_clock,
    ),
    Mutant(
        "mirror-no-sweep",
        "the undecided records of all members are read from time to time",
        "those of a distant member pile up",
        lambda: [patch.object(PrefixCoverage, "_sweep", AsyncMock())],
        mirror_scenarios.OPTIONS,
        mirror_scenarios.decide_outside_the_rounds,
    ),
    Mutant(
        "quorum-reply-without-deferred-write",
        "A replica's reply to a read includes its deferred or displaced write.",
        "A read of all replicas misses a write with w=1.",
        lambda: [patch.object(reader, "newest_lacking", mutant_patches.newest_lacking_in_records)],
        _QUORUMS,
    ),
    Mutant(
        "quorum-weak-record-ranked-by-ballot",
        "A read compares the weak writes in the replies with its result by version.",
        "An older value with a higher ballot hides an acknowledged write.",
        lambda: [patch.object(reader, "newest_lacking", mutant_patches.newest_lacking_in_displaced)],
        scenarios.SLOW_ANTI_ENTROPY,
        scenarios.read_beside_the_only_copy,
    ),
    Mutant(
        "quorum-listing-without-deferred-writes",
        "A replica's reply to a listing names the keys whose rows lack a stored write.",
        "A listing or a count of all replicas misses a write with w=1.",
        lambda: [patch("kvstore.cluster.dispatch.first_lacking", lambda *_, **__: {})],
        _QUORUMS,
    ),
    Mutant(
        "quorum-snapshot-without-deferred-writes",
        "A snapshot listing first reads the keys whose rows lack a stored write.",
        "A snapshot of all replicas misses a write with w=1.",
        lambda: [patch("kvstore.cluster.snapshots.listings._has_unsettled_keys", lambda *_, **__: False)],
        _LOSSY_QUORUMS,
    ),
    Mutant(
        "quorum-listing-ranked-by-ballot",
        "A listing reads a key separately unless R replicas hold the same record.",
        "A listing of all replicas misses a write that one replica has accepted.",
        lambda: [patch("kvstore.cluster.coordination.reading.range_reader.merge_by_key", mutant_patches.merge_any)],
        scenarios.SLOW_ANTI_ENTROPY,
        scenarios.list_beside_the_only_copy,
    ),
    Mutant(
        "quorum-no-handover",
        "A coordinator that is no replica has a replica store a deferred write.",
        "A read of all replicas misses a write that only its coordinator has.",
        lambda: [patch.object(Handover, "counts_own_copy", lambda *_: True)],
        replace(_QUORUMS, nodes=5),
    ),
    Mutant(
        "quorum-local-write-counts-other-sites",
        "Only the replicas at the coordinator's site count for a local write.",
        "A local read misses a write that one replica here and one elsewhere have accepted.",
        lambda: [patch.object(Topology, "local_write_votes", lambda *_: len)],
        local_quorums.OPTIONS,
        local_quorums.outrun_the_site,
    ),
    Mutant(
        "quorum-merge-acknowledges-local-write",
        "A finished merge is no local acknowledgement.",
        "A local read misses a write that the other sites have committed.",
        lambda: [patch.object(WeakWriteRun, "_on_merged", WeakWriteRun._report)],
        local_quorums.OPTIONS,
        local_quorums.merge_before_the_handover,
    ),
    Mutant(
        "quorum-local-write-waits-for-merge",
        "A local write is deferred if a replica refuses it.",
        "A local put waits for another site, and fails in a partition.",
        lambda: [patch.object(WeakWriteContext, "may_defer", lambda *_: False)],
        local_quorums.OPTIONS,
        local_quorums.stay_at_the_site,
    ),
    Mutant(
        "quorum-full-holder-forgets",
        "With sites, a holder keeps its copy until its own record has it, even on a full disk.",
        "A local read misses a write that the other sites have committed.",
        lambda: [patch.object(DisplacedWrites, "_must_show", mutant_patches.only_writable_replica)],
        local_quorums.OPTIONS,
        local_quorums.fill_the_disk_of_a_holder,
    ),
    Mutant(
        "quorum-replacement-ignores-staying-holder",
        "With sites, the new replica gets the weak writes of the replicas that stay.",
        "A local read misses a write after one of its two holders was replaced.",
        lambda: [
            patch.object(PartitionStream, "_resolve", mutant_patches.resolve_without_holders),
            patch.object(Rebalancer, "_hands_on", lambda *_: False),
        ],
        local_quorums.WITH_SPARE,
        local_quorums.replace_a_dead_holder,
    ),
    Mutant(
        "quorum-replacement-without-a-holder",
        "A site gains a replica only while a holder of each of its local writes is available.",
        "A local read misses a write after one holder was replaced while the other was cut off.",
        lambda: [patch.object(Topology, "local_quorums_among", lambda *_: set())],
        local_quorums.WITH_SPARE,
        local_quorums.replace_a_dead_holder,
    ),
    Mutant(
        "quorum-local-write-on-one-disk",
        "A local write at a site with one replica needs a second copy.",
        "The loss of one disk loses an acknowledged write.",
        lambda: [patch.object(Site, "needs_second_copy", False)],
        local_quorums.OPTIONS,
        local_quorums.lose_the_only_disk_of_a_site,
    ),
    Mutant(
        "quorum-merged-write-forgotten",
        "A replica keeps a deferred write until its own record shows it.",
        "A read that asks this replica last misses the write.",
        lambda: [patch.object(DisplacedWrites, "_finish_if_shown", mutant_patches.finish_at_once)],
        quorum_scenarios.OPTIONS,
        quorum_scenarios.read_around_a_merge,
    ),
    Mutant(
        "quorum-transaction-counts-its-locks",
        "A transaction with W above a majority succeeds only if its unlocks have reached W replicas.",
        "A read with r=1 misses a transaction with w=all.",
        lambda: [patch.object(Transaction, "_decide", mutant_patches.decide_by_locked_replicas)],
        quorum_scenarios.SLOW_REPLACEMENT,
        quorum_scenarios.transact_in_two_replica_sets,
    ),
    Mutant(
        "quorum-intent-taken-for-aborted",
        "A weak read that overlaps every majority waits for the outcome of a transaction.",
        "It returns the value that a committed transaction has replaced.",
        lambda: [patch.object(KeyReader, "begin_read", mutant_patches.read_without_outcome_lookup)],
        _QUORUMS,
    ),
    Mutant(
        "bounded-proof-dated-at-its-end",
        "A proof counts from the start of its strong read.",
        "A read misses a write that was acknowledged while the replies were on their way.",
        bounded_patches.date_proof_at_its_end,
        replace(_BOUNDED, delay_s=0.005, tail=0.2, tail_s=0.5, reordering=True),
    ),
    Mutant(
        "bounded-read-stale-without-quorum",
        "Without a quorum, a read fails once its bound has passed.",
        "A node that is cut off serves its last value forever.",
        bounded_patches.ignore_bound_without_quorum,
        replace(_BOUNDED, network_splits_rate=0.8),
    ),
    Mutant(
        "bounded-read-ignores-expiry",
        "A cached value is not served after its TTL.",
        "A read returns an expired value.",
        bounded_patches.ignore_expiry,
        _BOUNDED,
    ),
    Mutant(
        "bounded-absence-never-ages",
        "The bound also applies to an absent key.",
        "A read misses a key that was created long ago.",
        bounded_patches.trust_absence_forever,
        _BOUNDED,
    ),
    Mutant(
        "bounded-age-understated",
        "The receipt has the age of the proof.",
        "A read misses a write that its receipt claims to cover.",
        bounded_patches.understate_age,
        _BOUNDED,
    ),
    Mutant(
        "bounded-age-from-wall-clock",
        "Ages come from a clock that cannot jump.",
        "A proof looks new again after the clock is set back.",
        bounded_patches.use_wall_clock,
        replace(_BOUNDED, jumps_rate=1.0),
    ),
    Mutant(
        "bounded-clock-stops-in-pause",
        "Ages come from a clock that counts while the process is paused.",
        "A node that resumes serves the values that it had before the pause.",
        bounded_patches.stop_clock_during_pauses,
        replace(_BOUNDED, pauses_rate=0.8),
    ),
    Mutant(
        "command-replay-key-ignored",
        "Every attempt with an idempotency key uses the same record.",
        "A retry is applied again.",
        lambda: [patch.object(Retries, "prepare", AsyncMock())],
        replace(_COMMANDS, command_clients=("replays",) * 3),
    ),
    Mutant(
        "command-replay-not-replicated",
        "A retry with a higher `w` copies its keys to that many replicas.",
        "It is acknowledged with too few copies.",
        lambda: [patch.object(Replays, "_replicate", command_patches.replay_without_copies)],
        replace(_COMMANDS, command_clients=("replays",) * 3),
    ),
    Mutant(
        "command-batch-claim-overwritten",
        "A batch runs only if it has created its idempotency record.",
        "A retry runs the batch again.",
        lambda: [patch.object(recorded_responses, "IF_ABSENT", ALWAYS)],
        replace(_COMMANDS, command_clients=("replays",) * 3),
    ),
    Mutant(
        "command-change-id-forgotten",
        "A node remembers the ids of its weak changes.",
        "A retried increment counts twice.",
        lambda: [patch.object(ChangeIds, "run_once", lambda self, command, change_id, write: write(command))],
        replace(_COMMANDS, command_clients=("replays",) * 3),
    ),
    Mutant(
        "command-session-version-ignored",
        "A write gets a version above the one that its session has seen.",
        "A write at a node with a slower clock is lost.",
        lambda: [patch.object(Executor, "write_above", lambda *_: 0)],
        replace(_COMMANDS, command_clients=("sessions",) * 3),
    ),
    Mutant(
        "command-session-change-not-awaited",
        "A write waits for the delivery of its session's weak changes.",
        "An increment is applied after a later put.",
        lambda: [patch.object(Sessions, "_follow", AsyncMock())],
        replace(_COMMANDS, command_clients=("sessions",) * 3),
    ),
    Mutant(
        "command-session-put-not-awaited",
        "An increment waits until it would find the weak put or delete of its session.",
        "An increment of the older value supersedes the put.",
        lambda: [patch.object(Sessions, "_follow_weak_write", AsyncMock())],
        replace(_COMMANDS, command_clients=("sessions",) * 3),
    ),
    Mutant(
        "command-batch-order-reversed",
        "The operations of a batch on one key run in the order of the request.",
        "An earlier operation overwrites a later one.",
        lambda: [patch.object(batches, "deque", command_patches.LastInFirstOut)],
        replace(_COMMANDS, command_clients=("batches",) * 3),
    ),
    Mutant(
        "command-prefix-delete-ignores-failures",
        "A prefix delete stops at a page in which a delete has failed.",
        "It reports completion although a key remains.",
        lambda: [patch.object(prefix_deletes, "Results", mutant_patches.ForgottenResults)],
        replace(_COMMANDS, command_clients=("prefix_deletes",) * 3),
    ),
    Mutant(
        "command-writes-need-not-checked",
        "The pipeline refuses a write that is below `writes_need`.",
        "A weak write is acknowledged after the policy change.",
        lambda: [patch.object(Pipeline, "_is_too_weak", lambda *_: False)],
        replace(_COMMANDS, command_clients=("writes_need",) * 3),
    ),
    Mutant(
        "command-writes-need-not-awaited",
        "A member confirms a policy only once its earlier writes have ended.",
        "A weak write that was in progress is acknowledged after the policy change.",
        lambda: [patch.object(Policies, "_note_outdated_writes", lambda *_: None)],
        replace(_COMMANDS, command_clients=("writes_need",) * 3),
    ),
)
BY_NAME = {mutant.name: mutant for mutant in MUTANTS}


@dataclass(frozen=True)
class Caught:
    """How the simulator caught a mutant."""

    seeds: int
    """The number of seeds that were tried."""
    seconds: float
    violation: str
    """The first line of the violation's message."""


def catch(mutant: Mutant, seeds_max: int = SEEDS_MAX) -> Caught | None:
    """Run seeds with the mutant until one reports a violation. Return None if no seed does.

    Raises TypeError if the patched product raised an error that indicates an outdated patch. Such a failure proves
    nothing about the mutant's rule.
    """
    began_s = process_time()
    with ExitStack() as stack:
        for mutation in mutant.patches():
            stack.enter_context(mutation)
        for seed in range(seeds_max):
            try:
                run_seed(seed, mutant.options, script=mutant.script)
            except Violation as violation:
                details = "\n".join([str(violation), *violation.__notes__])
                if any(error in details for error in ("TypeError", "AttributeError", "NameError")):
                    raise TypeError(f"The mutant {mutant.name} no longer fits the product: {details}") from violation
                return Caught(seed + 1, process_time() - began_s, str(violation).splitlines()[0])
    return None


def main(arguments: list[str]) -> int:
    """Run the named mutants, or all if none is named. Return 1 if any was not caught.

    With --and-unchanged, the seed that has caught a mutant must also pass without it. That fails if the product itself
    has the mutant's fault.
    """
    names = [name for name in arguments if name != "--and-unchanged"]
    results: dict[str, Caught | None] = {}
    for mutant in [BY_NAME[name] for name in names] or MUTANTS:
        found = results[mutant.name] = catch(mutant)
        summary = f"seed {found.seeds - 1}, {found.seconds:.1f} s: {found.violation[:150]}" if found else "NOT CAUGHT"
        print(f"{mutant.name:32} {summary}", flush=True)
        if found and "--and-unchanged" in arguments:
            run_seed(found.seeds - 1, mutant.options, script=mutant.script)
    return 0 if all(results.values()) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
