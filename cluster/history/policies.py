"""Keeps this node's copy of the policies, and puts a changed policy into force on all members.

A write only consults the copy, so a node without a majority still serves weak writes. That is safe because a change is
reported as done only after every member has the new table on its disk. A node with a new data directory reads the table
before its first write. After any other start, strong writes try to read it first, because the node may have missed a
change while it was not a member. Reads, erasures and sweeps of history fail unless they can read it.

Raising or removing a quota needs only a majority, because a member that misses the change admits no forbidden write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters
from kvstore.cluster.model.history_loss import HistoryLoss, history_loss
from kvstore.cluster.model.locks.register import NotChanged
from kvstore.cluster.model.policies import NO_POLICY, POLICIES_KEY, POLICIES_MAX, PolicyChange, PolicyTable
from kvstore.cluster.protocol.messages.policies import AdoptPolicies, PoliciesAdopted
from kvstore.cluster.protocol.messages.replication import Respond, Unhealthy
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.cluster.write_path.batch import RunningWrites

SAVED_POLICIES = "policies"
"""The node metadata key that stores the node's copy of the PolicyTable."""
REFRESH_INTERVAL_S = 10.0
"""How often a node reads the table, which completes a change that was interrupted."""
RETRY_S = 0.25
FIRST_RETRY_S = 0.02
READ_TIMEOUT_S = 2.0
STRAGGLERS_S = 1.0
"""How long a change that a majority has confirmed waits for the other members, if it does not need them."""
CLEANUP_KEYS_MAX = 10_000
"""The limit only bounds memory use."""


class TooManyPolicies(Exception):
    """The policy was not stored, because the table already has POLICIES_MAX prefixes."""


class NeedsAllMembers(Exception):
    """The change was not stored, because it does more than raise or remove a quota."""


class LossNotAccepted(Exception):
    """The change was not stored, because it would lose history in a way that the caller has not accepted."""

    def __init__(self, loss: HistoryLoss) -> None:
        super().__init__(loss)
        self.loss = loss


class CleanupRequests:
    """The histories that cleaner.py should look at soon. After a crash, its regular sweep finds them."""

    def __init__(self) -> None:
        self._keys: dict[bytes, None] = {}
        self._prefixes: dict[bytes, None] = {}
        self.has_work = asyncio.Event()

    def add(self, keys: Iterable[bytes] = (), prefixes: Iterable[bytes] = ()) -> None:
        if len(self._keys) < CLEANUP_KEYS_MAX:
            self._keys |= dict.fromkeys(keys)
        self._prefixes |= dict.fromkeys(prefixes)
        self.has_work.set()

    def take(self) -> tuple[list[bytes], list[bytes]]:
        """Return the requested keys and prefixes, and forget them."""
        taken = list(self._keys), list(self._prefixes)
        self._keys, self._prefixes = {}, {}
        self.has_work.clear()
        return taken


class Policies:
    def __init__(
        self,
        services: NodeServices,
        registers: ReplicatedRegisters,
        coordinator: Coordinator,
        on_change: Callable[[], None],
    ) -> None:
        self._on_change = on_change
        self._services = services
        self._registers = registers
        self._coordinator = coordinator
        self._outdated_writes: set[RunningWrites] = set()
        """The writes that follow an earlier policy of their keys. Each read of the table drops the finished ones."""
        self.version = 0
        self.is_current = False
        """True once the table has been read since the node started."""
        self.cleanup = CleanupRequests()
        self._saved = services.engine.metadata.get(SAVED_POLICIES)
        self.table = PolicyTable.decode(self._saved)
        self.prefixes: tuple[bytes, ...] = ()
        """Writes to other keys need no attention, except from their quotas."""
        self._update_prefixes()

    @property
    def is_loaded(self) -> bool:
        return self._saved is not None

    def _update_prefixes(self) -> None:
        changed = self.table.recent_changes(self._services.context.ballots.now_ms())
        enforced = (prefix for prefix, policy in self.table.by_prefix.items() if policy.without_quota() != NO_POLICY)
        self.prefixes = (*{*enforced, *changed},) if self.is_current else (b"",)

    async def refresh(self, timeout_s: float = READ_TIMEOUT_S) -> bool:
        """Read the table and adopt it. Return False if no majority of its replicas replied."""
        try:
            await self._read(timeout_s)
        except NotChanged:
            return False
        return True

    async def require_current(self, timeout_s: float) -> None:
        """Read the table unless the node has done so since it started. Raises NotChanged."""
        if not self.is_current:
            await self._read(timeout_s)

    async def _read(self, timeout_s: float) -> None:
        record = await self._registers.keys.read(POLICIES_KEY, timeout_s)
        version, value = (record.version, record.value or b"") if record else (0, b"")
        if version >= self.version:
            self.version = version
            if value != self._saved:
                self._saved = value
                earlier, self.table = self.table, PolicyTable.decode(value)
                self._note_outdated_writes(earlier)
                self._services.commits.set_metadata(SAVED_POLICIES, value)
                if value:
                    self._on_change()
        self.is_current = True
        self._update_prefixes()
        self._drop_finished_writes()

    def _note_outdated_writes(self, earlier: PolicyTable) -> None:
        def has_changed(key: bytes) -> bool:
            return earlier.policy_of(key).without_quota() != self.table.policy_of(key).without_quota()

        unfinished = self._coordinator.running | self._coordinator.delayed
        self._outdated_writes |= {writes for writes in unfinished if any(has_changed(key) for key, _ in writes.items)}

    def _drop_finished_writes(self) -> bool:
        """Return True if no outdated write is left."""
        self._outdated_writes &= self._coordinator.running | self._coordinator.delayed
        return not self._outdated_writes

    async def run(self) -> None:
        while True:
            is_read = await self.refresh()
            await asyncio.sleep(REFRESH_INTERVAL_S if is_read else RETRY_S if self.is_loaded else FIRST_RETRY_S)

    async def handle(self, request: AdoptPolicies, respond: Respond, token: int) -> None:
        if not await self.refresh(REFRESH_INTERVAL_S):  # On a slow network, several short reads would all time out.
            respond(token, Unhealthy("this node cannot read the policies"))
            return
        await self._services.commits.wait(self._services.commits.ticket)
        await poll_until(self._drop_finished_writes, REFRESH_INTERVAL_S)
        if self._outdated_writes:
            respond(token, Unhealthy("this node is still running writes under the earlier policies"))
        else:
            respond(token, PoliciesAdopted(self._services.topology().epoch))

    async def change(
        self,
        prefix: bytes,
        change: PolicyChange,
        timeout_s: float,
        *,
        is_member_down: bool = False,
        accept_loss: str | None = None,
    ) -> tuple[PolicyTable, PolicyTable]:
        """Change a prefix's policy atomically, and return the tables before and after. Announce the change afterwards.

        If `accept_loss` is given, the change may cause only the HistoryLoss with that id.
        Raises RegisterError, TooManyPolicies, NeedsAllMembers or LossNotAccepted.
        """
        now_ms = self._services.context.ballots.now_ms()
        before: PolicyTable | None = None

        def unaccepted_loss(table: PolicyTable) -> HistoryLoss | None:
            if accept_loss is None:
                return None
            loss = history_loss(table, table.with_policy(prefix, change, now_ms), prefix)
            return loss if loss and loss.id != accept_loss else None

        def apply(value: bytes | None, _: int) -> bytes | None:
            nonlocal before
            table = PolicyTable.decode(value)
            if is_member_down and not table.only_relaxes_quota(prefix, change, now_ms):
                return None
            if unaccepted_loss(table):
                return None
            changed = table.with_policy(prefix, change, now_ms)
            is_needed = changed.by_prefix != table.by_prefix and len(changed.by_prefix) <= POLICIES_MAX
            if is_needed:  # Otherwise this call may be looking at the result of its own earlier attempt.
                before = table
            return changed.encode() if is_needed else None

        stored = PolicyTable.decode((await self._registers.of(POLICIES_KEY).change(apply, timeout_s)).value)
        is_stored = stored.with_policy(prefix, change, now_ms).by_prefix == stored.by_prefix
        if is_member_down and not (is_stored and (before or stored).only_relaxes_quota(prefix, change, now_ms)):
            raise NeedsAllMembers
        if loss := unaccepted_loss(stored):
            raise LossNotAccepted(loss)
        if not is_stored:
            raise TooManyPolicies
        self.cleanup.add(prefixes=[prefix])
        return before or stored, stored

    async def announce(self, timeout_s: float) -> tuple[str, ...]:
        """Make all members adopt the stored table. Return the names of those that have not confirmed it in time."""
        now_s = self._services.context.clock.monotonic_s
        deadline_s = now_s() + timeout_s
        confirmed: set[int] = set()
        while True:
            topology = self._services.topology()
            asked = sorted(topology.by_node_id.keys() - confirmed)
            replies = await self._services.broadcast(asked, AdoptPolicies(), deadline_s - now_s())
            adopted = {node_id: reply.epoch for node_id, reply in replies.items() if isinstance(reply, PoliciesAdopted)}
            confirmed |= {node_id for node_id, epoch in adopted.items() if epoch <= topology.epoch}
            missing = topology.names(replies.keys() - confirmed)
            if not missing or now_s() + 2 * RETRY_S > deadline_s:
                return missing
            await asyncio.sleep(RETRY_S)

    async def announce_to_reachable(self, timeout_s: float) -> tuple[str, ...]:
        """Make the reachable members adopt the stored table, and return the names of the others."""
        services = self._services
        topology, transport = services.topology(), services.context.transport
        replies = await broadcast(
            transport,
            dict.fromkeys(filter(transport.is_alive, topology.by_node_id), AdoptPolicies()),
            timeout_s,
            is_enough=lambda replies: services.node_id in replies and 2 * len(replies) > len(topology.by_node_id),
            stragglers_s=STRAGGLERS_S,
        )
        confirmed = {node_id for node_id, reply in replies.items() if isinstance(reply, PoliciesAdopted)}
        return topology.names(topology.by_node_id.keys() - confirmed)
