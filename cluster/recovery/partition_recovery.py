"""Restores all partitions of a node that has lost state, from the other replicas.

Simply copying the other replicas' records is not safe. Suppose that this replica accepted a value before it lost its
state, and that the same accept reaches a second replica after the copy. The value is then chosen, but only one replica
holds it.

So the other replicas first promise a recovery ballot for the whole partition (see source.py). That ballot is above
every ballot that this replica can have replied to, so no earlier accept can reach a majority any more. Only then are
their records listed. Records on which they agree are copied, and each key on which they differ is resolved by a
consensus round among them. The node waits until its clock has reached that ballot (see forgotten_ballots.py).

This replica serves no requests for a partition until that partition is recovered, and the node proposes nothing until
all are. A restart begins an unfinished recovery from the start, but most records are then already present.

If too many replicas have lost state, an operator must force the recovery. No consensus round is possible then, so each
replica takes the newest record of each key that any of the others still has. A member that has not passed its startup
check takes part as if it had lost state, because the members that could have verified it are being given up. A
partition without another replica waits for such a forced recovery too, and then keeps what is left of it.
"""

import asyncio
import itertools
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass
from itertools import batched

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.protocol.messages.rebalancing import FetchStates, FetchStatesReply
from kvstore.cluster.protocol.messages.repair import Inventory, InventoryReply, PromiseRaised, RaisePromise
from kvstore.cluster.protocol.messages.replication import ReadRecord, RecordReply
from kvstore.cluster.recovery.plan import common_end, plan_recovery, record_identities
from kvstore.cluster.recovery.rounds import RecoveryRounds
from kvstore.cluster.replica.hash_trees import RowPosition, position_of
from kvstore.cluster.runtime.ballot_clock import RESERVE_MS
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.process.redaction import redact_key
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary
from kvstore.storage.record import Record

CONCURRENT_PARTITIONS = 4
"""The number of partitions that are recovered at the same time."""
PAGE_ROWS = 500
"""The number of rows that a recovering node requests from each replica at a time."""
FETCH_BYTES = 1 << 20
"""The approximate number of bytes of records that a recovering node requests at a time, which limits memory use."""
CONCURRENT_FETCHES = 16
"""The number of keys per partition that are fetched singly or resolved at the same time."""
RETRY_S = 0.5
"""The delay before a partition whose recovery is blocked is tried again."""
REPORT_S = 60.0
"""The interval at which the progress of a recovery is logged."""
log = structlog.get_logger()


class _RecoveryBlocked(Exception):
    """A partition's recovery cannot continue right now. The message says what the recovery is waiting for."""


@dataclass(slots=True)
class RecoveryProgress:
    """The progress counters of a recovery from state loss. The field names appear in the log."""

    partitions: int = 0
    partitions_done: int = 0
    partitions_lost: int = 0
    """The number of partitions without another replica, whose loss the operator has accepted."""
    keys_fetched: int = 0
    """The number of keys that were copied because the other replicas agreed on them."""
    keys_settled: int = 0
    """The number of keys that needed a consensus round because the other replicas differed."""
    keys_kept: int = 0
    """The number of keys that the recovering node kept although no other replica has them."""
    keys_dropped: int = 0
    """The number of keys that this node removed because the other replicas had deleted and purged them."""


class PartitionRecovery:
    """Restores all partitions of this node after state loss, and keeps the node out of service until then."""

    def __init__(self, services: NodeServices, rounds: RecoveryRounds, on_done: Callable[[], None]) -> None:
        """Set up recovery.

        `on_done` is called once all partitions are restored and the node no longer counts as recovering.
        """
        self._rounds = rounds
        self._on_done = on_done
        self._services = services
        self._commits = services.commits
        self._restorer = services.replica.restorer
        self._health = services.health
        self.progress = RecoveryProgress()
        self._reason = ""
        self._peer_ballots: dict[int, int] = {}
        self._started_s = float("inf")
        self._recovery_ballot = NONE
        self._wait_reasons: dict[int, str] = {}
        self._is_running = False
        self._must_restart = False
        self.needs_restart = False
        self.start_lock = asyncio.Lock()
        """While this lock is held, `begin()` takes the node out of service but does not start restoring partitions."""

    def begin(self, reason: str) -> None:
        """Take this node out of service immediately and start a recovery. A running recovery starts over."""
        self._reason = reason
        self._commits.change_metadata(self._services.directory().begin_recovery(reason))
        self._peer_ballots.clear()
        self._started_s = self._services.context.clock.monotonic_s()
        self._block_all_partitions()
        if self._is_running:
            self._must_restart = True
            return
        self._is_running = True
        log.error("Recovery started: this node has lost state, and serves no requests until it has recovered",
                  reason=reason, partitions=len(self._health.recovering))  # fmt: skip
        self._services.tasks.spawn(self._run(), "recovery")

    async def block_until_restart(self) -> None:
        """Keep any further recovery from starting in this process, because the database cannot be recovered into."""
        await self.start_lock.acquire()
        self.needs_restart = True

    def note_peer_ballot(self, node_id: int, ballot: int, sent_s: float) -> None:
        """Record the highest ballot that a peer knows of, from its reply to a heartbeat that was sent at `sent_s`.

        A recovery needs a ballot above all that this node promised or accepted before it lost its state. The first
        reply to a heartbeat sent after the recovery began is enough for that, so only that reply is kept.
        """
        if self._is_running and sent_s >= self._started_s:
            self._peer_ballots.setdefault(node_id, ballot)

    def _block_all_partitions(self) -> None:
        self._health.recovering = self._services.topology().partitions_held_by(self._services.node_id)
        self._health.set_flag(HealthFlag.RECOVERING, self._describe())

    def _describe(self) -> str:
        """Return the message that tells operators why this node is recovering, how far it is, and what it waits for."""
        if self.needs_restart:
            return f"this node cannot recover until it is restarted. Cause: {self._reason}"
        done = ""
        progress = self.progress
        if progress.partitions:
            keys = progress.keys_fetched + progress.keys_settled
            done = f". {progress.partitions_done} of {progress.partitions} partitions are done, {keys} keys copied"
        reasons = sorted(set(self._wait_reasons.values()))
        waiting = f". {reasons[0]}" if reasons else ""
        return (
            f"this node has lost state and is recovering from the other replicas. Cause: {self._reason}{done}{waiting}"
        )

    async def _run(self) -> None:
        reporter = self._services.tasks.spawn(self._report_progress(), "report on the recovery")
        try:
            while True:
                async with self.start_lock:
                    self._recovery_ballot = NONE
                    self._must_restart = False
                    self._block_all_partitions()
                waiting = sorted(self._health.recovering)
                self.progress = RecoveryProgress(partitions=len(waiting))
                await for_each_concurrently(waiting, self._recover_with_retries, CONCURRENT_PARTITIONS)
                if self._recovery_ballot == NONE and not self._must_restart:
                    await self._rounds.safe_ballot()  # A node without partitions has also issued ballots, and voted.
                if not self._must_restart:
                    await self._commits.wait(
                        self._commits.change_metadata(self._services.directory().finish_recovery())
                    )
                    if not self._must_restart:
                        break
                    self._commits.change_metadata(self._services.directory().schedule_recovery(self._reason))
        finally:
            reporter.cancel()
            self._is_running = False
        event = "Recovery finished: this node serves requests again. Weak writes that only its lost data held are gone"
        log.warning(event, **asdict(self.progress))
        self._health.clear_flag(HealthFlag.RECOVERING)
        self._on_done()

    async def _report_progress(self) -> None:
        for seconds in itertools.count(1):
            self._health.set_flag(HealthFlag.RECOVERING, self._describe())
            if seconds % int(REPORT_S) == 0:
                event = "Recovery needs a restart" if self.needs_restart else "Recovery is still in progress"
                log.warning(event, state=self._describe())
            await asyncio.sleep(1.0)

    async def _recover_with_retries(self, partition: int) -> None:
        """Retry the recovery of a partition until it succeeds, or until the whole recovery has to start over."""
        while not self._must_restart:
            try:
                await self._recover(partition)
                break
            except _RecoveryBlocked as reason:
                self._wait_reasons[partition] = str(reason)
            except Exception as error:
                log.exception("Recovery of a partition failed; retrying", partition=partition)
                self._wait_reasons[partition] = f"Waiting to retry partition {partition}, which failed: {error}"
            self._health.set_flag(HealthFlag.RECOVERING, self._describe())
            await asyncio.sleep(RETRY_S)
        self._wait_reasons.pop(partition, None)
        if not self._must_restart:
            self._health.recovering.discard(partition)
            self.progress.partitions_done += 1

    # -- one partition -----------------------------------------------------------------------------------------

    async def _recover(self, partition: int) -> None:
        services = self._services
        if not services.holds_partition(partition):
            # The partition has just moved away. A request that still comes here also needs a majority of the new
            # replicas, so it does not depend on this one.
            return
        topology = services.topology()
        # The replicas to which the partition is moving do not count, because they have only what this one has sent.
        if topology.owners[partition] == (services.node_id,) and not topology.is_merging:
            raise _RecoveryBlocked(
                "Data lost: no other replica has this node's keys. Restore a backup into empty data directories, or "
                "continue with the data that is left by running `kvstore cluster recover --accept-data-loss`"
            )
        if others := services.other_replicas(partition):
            ballot = await self._choose_ballot(partition, others)
            watermarks = await self._raise_promises(partition, ballot, others)
            watermark = max([services.watermarks.gc_watermarks.get(partition, NONE), *watermarks.values()])
            if services.topology().is_merging and any(map(self._is_recovering, watermarks)):
                await self._merge(partition, watermarks, ballot)
            else:
                await self._recover_from(partition, list(watermarks), watermark, ballot)
            if watermark != NONE:
                self._commits.set_metadata(*services.watermarks.raise_watermark(partition, watermark))
        else:
            self.progress.partitions_lost += 1
            ballot = await self._rounds.safe_ballot()
        await self._restorer.leaves.correct(services.trees.leaves_of(partition))
        await self._commits.wait(services.replica.partitions.raise_promise(partition, ballot))

    def _is_recovering(self, node_id: int) -> bool:
        return bool(self._services.context.peer_health.flags.get(node_id, 0) & HealthFlag.RECOVERING)

    async def _merge(self, partition: int, watermarks: Mapping[int, int], ballot: int) -> None:
        """Copy the newer records of one replica after the other.

        A key that a recovering replica lacks may have been lost, so only an intact one shows that a key was purged.
        """
        for node_id in sorted(watermarks, key=self._is_recovering, reverse=True):
            watermark = NONE if self._is_recovering(node_id) else watermarks[node_id]
            await self._recover_from(partition, [node_id], watermark, ballot)

    async def _recover_from(self, partition: int, sources: list[int], watermark: int, ballot: int) -> None:
        after = await self._recover_page(partition, sources, watermark, ballot, None)
        while after is not None:
            after = await self._recover_page(partition, sources, watermark, ballot, after)

    async def _choose_ballot(self, partition: int, others: tuple[int, ...]) -> int:
        """Return a ballot for the recovery that is higher than any this replica can have promised or accepted before.

        Raises _RecoveryBlocked until enough other replicas have reported the highest ballot that they know of, and
        while the wait for the clock is long.
        """
        responded = [node_id for node_id in others if node_id in self._peer_ballots]
        self._require_quorum(partition, others, responded, "a heartbeat reply")
        reported = max(self._peer_ballots[node_id] for node_id in responded)
        if self._recovery_ballot <= reported:
            if self._rounds.clock_wait_s() > RESERVE_MS / 1000:
                raise _RecoveryBlocked("Waiting for this node's clock to pass that of a member that is down or ahead")
            self._recovery_ballot = await self._rounds.safe_ballot(reported)
        return self._recovery_ballot

    async def _raise_promises(self, partition: int, ballot: int, others: tuple[int, ...]) -> dict[int, int]:
        """Ask the other replicas to promise `ballot` for a whole partition.

        Return the GC watermark of each replica that promised. Raises _RecoveryBlocked if too few did.
        """
        responded = [node_id for node_id in others if self._peer_ballots.get(node_id, ballot) < ballot]
        request = RaisePromise(partition, ballot)
        replies = await asyncio.gather(*(self._rounds.send(node_id, request) for node_id in responded))
        by_node = zip(responded, replies, strict=True)
        watermarks = {node_id: reply.watermark for node_id, reply in by_node if isinstance(reply, PromiseRaised)}
        self._require_quorum(partition, others, watermarks, "a promise")
        return watermarks

    async def _recover_page(
        self, partition: int, sources: list[int], watermark: int, ballot: int, after: RowPosition | None
    ) -> RowPosition | None:
        """Recover the next page of a partition's keys, after the scan position `after`.

        Return the position at which the page ends, or None if it was the last page.
        """
        request = Inventory(partition, after, PAGE_ROWS)
        replies = await asyncio.gather(*(self._rounds.send(node_id, request) for node_id in sources))
        pages = [reply for reply in replies if isinstance(reply, InventoryReply)]
        if len(pages) < len(sources):
            names = " and ".join(self._services.topology().names(sources))
            raise _RecoveryBlocked(f"Waiting for {names} to list the keys of partition {partition}")
        end = common_end(pages)
        own = record_identities(await self._own_rows(partition, after, end), end)
        plan = plan_recovery([record_identities(page.rows, end) for page in pages], own, watermark)
        await self._restorer.forget(plan.to_drop)
        self.progress.keys_dropped += len(plan.to_drop)
        to_resolve = list(plan.to_resolve)
        for batch in batched(await self._copy_blocks(partition, plan.to_fetch, sources, ballot), CONCURRENT_FETCHES):
            fetched = await asyncio.gather(*(self._fetch(key, plan.to_fetch[key], sources) for key in batch))
            records = {key: record for key, record in zip(batch, fetched, strict=True) if record is not None}
            to_resolve += [key for key in batch if key not in records]
            await self._commits.wait(await self._restorer.restore(records, ballot))
            self.progress.keys_fetched += len(records)
        for batch in batched(to_resolve, CONCURRENT_FETCHES):
            resolved = await asyncio.gather(*(self._resolve(partition, key, ballot) for key in batch))
            if not all(resolved):
                key = batch[resolved.index(False)]
                raise _RecoveryBlocked(f"Waiting for enough other replicas to agree on key {redact_key(key)}")
        self.progress.keys_kept += len(plan.to_keep)
        return end

    async def _copy_blocks(
        self, partition: int, to_fetch: Mapping[bytes, int], sources: list[int], ballot: int
    ) -> list[bytes]:
        """Copy records from one of the replicas in `sources`, with many keys in each request.

        `to_fetch` gives the ballot that each key's record must have. Return the keys that were not copied, because
        their records have changed or because the replica cannot send blocks. A merge skips the changed records
        of a recovering replica, which are corrupt or have just come from another replica.
        """
        source = sources[partition % len(sources)]
        remaining = list(to_fetch)
        changed: list[bytes] = []
        while remaining and self._services.context.peer_health.is_reporting(source):
            reply = await self._rounds.send(source, FetchStates(partition, remaining, FETCH_BYTES))
            if not isinstance(reply, FetchStatesReply) or not (states := reply.decode_states()):
                break
            records = {
                key: state.record
                for key, state in zip(remaining, states, strict=False)
                if state is not None and state.ballot == to_fetch[key]
            }
            if not (self._services.topology().is_merging and sources == [source] and self._is_recovering(source)):
                changed += [key for key in remaining[: len(states)] if key not in records]
            remaining = remaining[len(states) :]
            await self._commits.wait(await self._restorer.restore(records, ballot))
            self.progress.keys_fetched += len(records)
        return changed + remaining

    async def _own_rows(self, partition: int, after: RowPosition | None, end: RowPosition | None) -> list[RowSummary]:
        """Return this replica's rows of a partition, from the scan position `after` up to at least `end`."""
        await self._commits.wait(self._commits.ticket)
        first, stop = self._services.trees.partition_bounds(partition)
        rows: list[RowSummary] = []
        while True:
            page = await self._services.engine.rows(first, stop, after, PAGE_ROWS)
            rows += page.rows
            if page.complete or not page.rows or (end is not None and position_of(page.rows[-1]) >= end):
                return rows
            after = position_of(page.rows[-1])

    async def _fetch(self, key: bytes, ballot: int, sources: list[int]) -> Record | None:
        """Fetch the key's record with the given ballot from one of the replicas in `sources`.

        Return None if none has it.
        """
        first = hash(ballot) % len(sources)
        for node_id in sources[first:] + sources[:first]:
            reply = await self._rounds.send(node_id, ReadRecord(key, value=True))
            if isinstance(reply, RecordReply) and reply.record is not None and reply.record.ballot == ballot:
                return reply.record
        return None

    async def _resolve(self, partition: int, key: bytes, ballot: int) -> bool:
        is_restored = await self._rounds.restore(key, self._services.other_replicas(partition), ballot) is not None
        self.progress.keys_settled += is_restored
        return is_restored

    def _require_quorum(self, partition: int, others: tuple[int, ...], replied: Collection[int], what: str) -> None:
        """Raise _RecoveryBlocked unless enough of the other replicas have sent `what`."""
        if not replied or not self._rounds.quorum_check(partition)(replied):
            missing = set(others).difference(replied)
            names = ", ".join(self._services.topology().names(missing))
            causes = self._services.describe_unhealthy(missing)
            raise _RecoveryBlocked(f"Waiting for {what} from {names}" + (f" ({causes})" if causes else ""))
