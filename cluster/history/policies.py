"""Keeps this node's copy of the policies, and puts a changed policy into force.

A write only consults the copy, so a node without a majority still serves weak writes. A strong write also needs the
lease in lease.py, or else reads the table first. A change is reported as done once every member has the new table on
its disk, or once the leases of the others have expired. Raising or removing a quota needs only the majority that stores
it, because a member that misses the change admits no forbidden write.

A node with a new data directory accepts no write at any level until it has read the table. After any other start,
strong writes try to read it first. Reads, erasures and sweeps of history fail unless they can.
"""

import asyncio
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from math import inf

from msgspec import Struct, msgpack

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.history.lease import EXPIRED_AFTER_S, PolicyLease, majorities
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency_policies import ConsistencyPolicies
from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged
from kvstore.cluster.model.policies import NO_POLICY, POLICIES_KEY, POLICIES_MAX, PolicyChange, PolicyTable
from kvstore.cluster.model.policy_loss import ANY_LOSS, PolicyLoss, unaccepted_loss
from kvstore.cluster.protocol.messages.heartbeats import HeartbeatReply
from kvstore.cluster.protocol.messages.policies import AdoptPolicies, PoliciesAdopted
from kvstore.cluster.protocol.messages.replication import PeerResult, Respond, Unhealthy
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.cluster.write_path.batch import RunningWrites

SAVED_POLICIES = "policies"
"""The node metadata key that stores the node's copy of the PolicyTable."""
SAVED_LEASE_STATE = "policy_lease"
"""The node metadata key that stores the LeaseState."""
REFRESH_INTERVAL_S = 10.0
"""How often a node reads the table, which completes a change that was interrupted."""
RETRY_S = 0.25
FIRST_RETRY_S = 0.02
READ_TIMEOUT_S = 2.0
ANNOUNCE_POLL_S = 0.01
CLEANUP_KEYS_MAX = 10_000
"""The limit only bounds memory use."""


class LeaseState(Struct, frozen=True, array_like=True):
    """What a node must still know after a restart, to take part in changes that some members miss.

    Stored states may have a list of members as a second field, which is ignored. Do not reuse its position.
    """

    version: int = 0
    """See PolicyLease.version."""


class TooManyPolicies(Exception):
    """The policy was not stored, because the table already has POLICIES_MAX prefixes."""


class NeedsMoreMembers(Exception):
    """The change was not stored, because it does more than raise or remove a quota."""


class NotInForce(Exception):
    """The change is stored, but strong writes may still follow the earlier policy on the members in `missing`."""

    def __init__(self, missing: tuple[str, ...]) -> None:
        super().__init__(missing)
        self.missing = missing


class LossNotAccepted(Exception):
    """The change was not stored, because it would cause a loss that the caller has not accepted."""

    def __init__(self, loss: PolicyLoss) -> None:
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
        change = services.topology().change
        is_joining = change is not None and services.node_id in change.joining  # Its copy may be from an aborted join.
        self._saved = None if is_joining else services.engine.metadata.get(SAVED_POLICIES)
        self.table = PolicyTable.decode(self._saved)
        self.consistency = ConsistencyPolicies(self.table)
        self.prefixes: tuple[bytes, ...] = ()
        """Writes to other keys need no attention, except from their quotas."""
        self._update_prefixes()
        saved = services.engine.metadata.get(SAVED_LEASE_STATE)
        self._lease_state = msgpack.decode(saved, type=LeaseState) if saved else LeaseState()
        self.lease = PolicyLease(services.node_id, services.context.clock, services.topology, self._lease_state.version)
        self._is_behind = asyncio.Event()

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
        """Read the table, unless the node has done so since it started and holds the lease. Raises NotChanged."""
        if not (self.is_current and self.lease.is_held()):
            await self._read(timeout_s)

    async def current_table(self) -> PolicyTable:
        """Return a table with every change that is in force. Raises NotChanged."""
        await self.require_current(self._services.context.peer_health.distances.read_timeout_s(READ_TIMEOUT_S))
        return self.table

    async def confirm(self, timeout_s: float) -> bool:
        """Make sure that a strong write which found no lease may follow this node's copy. Return False if it may not.

        The table's own replicas may be down while those of other keys are up, so a renewed lease serves too.
        """
        services = self._services
        now_s = services.context.clock.monotonic_s
        deadline_s = now_s() + timeout_s
        if await self.refresh(timeout_s):
            return True

        def is_decided() -> bool:
            topology = services.topology()
            voters = services.context.peer_health.writable(list(topology.by_node_id), needs_space=False)
            return self.lease.is_held() or not any(majorities(topology, set(voters)))

        await poll_until(is_decided, deadline_s - now_s())
        return self.lease.is_held()

    async def _read(self, timeout_s: float) -> None:
        reported = self.lease.highest_reported  # A forced recovery can lose that version, which no read then reaches.
        clock = self._services.context.clock
        asked_s, asked_ms = clock.monotonic_s(), clock.wall_ms()
        record = await self._registers.keys.read(POLICIES_KEY, timeout_s)
        version, value = (record.version, record.value or b"") if record else (0, b"")
        if version >= self.version:
            self.version = version
            if value != self._saved:
                self._saved = value
                earlier, self.table = self.table, PolicyTable.decode(value)
                self.consistency = ConsistencyPolicies(self.table)
                self._note_outdated_writes(earlier)
                self._services.commits.set_metadata(SAVED_POLICIES, value)
                if value:
                    self._on_change()
        self.is_current = True
        self.lease.note_table(max(version, reported), asked_s, asked_ms)
        self._save_lease_state()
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
            if not await self.refresh(self._services.context.peer_health.distances.read_timeout_s(READ_TIMEOUT_S)):
                await asyncio.sleep(RETRY_S if self.is_loaded else FIRST_RETRY_S)
            elif not self.lease.is_behind:
                self._is_behind.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(REFRESH_INTERVAL_S):
                        await self._is_behind.wait()

    # -- heartbeats --------------------------------------------------------------------------------------------------

    def reported_version(self) -> int | None:
        """Return HeartbeatReply.policies_version. A saved table counts once the node knows that its disk is intact."""
        if self.is_loaded and not self._services.health.flags & (HealthFlag.UNVERIFIED | HealthFlag.RECOVERING):
            self.lease.is_trusted = True
        return self.lease.version if self.lease.is_trusted else None

    def grant_ms(self, node_id: int) -> int:
        """Return HeartbeatReply.policy_lease_ms for a member."""
        return int(1000 * self.lease.grant(self._services.context.peer_health.distances.route_s(node_id)))

    def on_heartbeat_reply(self, node_id: int, reply: HeartbeatReply, sent_s: float, sent_ms: int) -> None:
        if reply.policies_version is not None:
            self.lease.note_reply(node_id, reply.policies_version, sent_s, sent_ms, reply.policy_lease_ms / 1000)
        if self.lease.is_behind:
            self._is_behind.set()

    def _save_lease_state(self) -> None:
        if (state := LeaseState(self.lease.version)) != self._lease_state:
            self._lease_state = state
            self._services.commits.set_metadata(SAVED_LEASE_STATE, msgpack.encode(state))

    # -- changes -----------------------------------------------------------------------------------------------------

    def why_needed(self, absent: Container[str]) -> str | None:
        """Return why a change cannot be put into force without the members with these names, or None if it can."""
        topology = self._services.topology()
        present = {member.node_id for member in topology.members if member.name not in absent}
        if len(present) == len(topology.members):
            return None
        if not all(majorities(topology, present)):
            return "a majority of every partition's replicas must confirm a policy"
        return None

    async def handle(self, request: AdoptPolicies, respond: Respond, token: int) -> None:
        if not await self.refresh(REFRESH_INTERVAL_S):  # On a slow network, several short reads would all time out.
            respond(token, Unhealthy("this node cannot read the policies"))
            return
        await self._services.commits.wait(self._services.commits.ticket)
        await poll_until(self._drop_finished_writes, REFRESH_INTERVAL_S)
        if self._outdated_writes:
            respond(token, Unhealthy("this node is still running writes under the earlier policies"))
        else:
            age_s = self._services.context.clock.monotonic_s() - self.lease.version_since_s
            respond(token, PoliciesAdopted(self._services.topology().epoch, int(1000 * age_s)))

    async def change(
        self,
        prefix: bytes,
        change: PolicyChange,
        timeout_s: float,
        *,
        may_only_relax_quota: bool = False,
        accept_loss: str | None = ANY_LOSS,
    ) -> tuple[PolicyTable, PolicyTable]:
        """Change a prefix's policy atomically, and return the tables before and after. Announce the change afterwards.

        `accept_loss` limits what the change may lose, as described for unaccepted_loss().
        Raises RegisterError, TooManyPolicies, NeedsMoreMembers or LossNotAccepted.
        """
        now_ms = self._services.context.ballots.now_ms()
        now_s = self._services.context.clock.monotonic_s
        deadline_s = now_s() + timeout_s
        before: PolicyTable | None = None

        def apply(value: bytes | None, _: int) -> bytes | None:
            nonlocal before
            table = PolicyTable.decode(value)
            if may_only_relax_quota and not table.only_relaxes_quota(prefix, change, now_ms):
                return None
            if unaccepted_loss(table, prefix, change, accept_loss):
                return None
            changed = table.with_policy(prefix, change, now_ms)
            is_needed = changed.by_prefix != table.by_prefix and len(changed.by_prefix) <= POLICIES_MAX
            if is_needed:  # Otherwise this call may be looking at the result of its own earlier attempt.
                before = table
            return changed.encode() if is_needed else None

        async def store() -> tuple[PolicyTable, PolicyTable]:
            result = await self._registers.of(POLICIES_KEY).change(apply, deadline_s - now_s())
            stored = PolicyTable.decode(result.value)
            is_stored = stored.with_policy(prefix, change, now_ms).by_prefix == stored.by_prefix
            only_relaxes_quota = is_stored and (before or stored).only_relaxes_quota(prefix, change, now_ms)
            if may_only_relax_quota and not only_relaxes_quota:
                raise NeedsMoreMembers
            if loss := unaccepted_loss(stored, prefix, change, accept_loss):
                raise LossNotAccepted(loss)
            if not is_stored:
                raise TooManyPolicies
            self.cleanup.add(prefixes=[prefix])
            return before or stored, stored

        try:
            return await store()
        except MayBeChanged:
            # The table's primary may just have failed. Both attempts are conditional on the version that they read.
            if now_s() < deadline_s:
                with suppress(NotChanged, NeedsMoreMembers, LossNotAccepted, TooManyPolicies):
                    return await store()
            raise

    async def announce(self, timeout_s: float) -> tuple[str, ...]:
        """Put the stored table into force, and return the names of the members that have not confirmed it.

        A healthy member is awaited even if its lease has expired, because it may still be running earlier writes.
        Raises NotInForce.
        """
        services = self._services
        now_s, peer_health = services.context.clock.monotonic_s, services.context.peer_health
        began_s = now_s()
        adopted_s: dict[int, float] = {}
        ask_at_s: dict[int, float] = {}
        refused: set[int] = set()

        def on_reply(node_id: int, reply: PeerResult) -> None:
            ask_at_s[node_id] = now_s() + RETRY_S
            if isinstance(reply, Unhealthy):
                refused.add(node_id)
            elif isinstance(reply, PoliciesAdopted) and reply.epoch <= services.topology().epoch:
                adopted_s[node_id] = now_s() - reply.age_ms / 1000

        def is_awaited(node_id: int) -> bool:
            return peer_health.is_writable(node_id) and not peer_health.sickness_of(node_id) and node_id not in refused

        while missing := sorted(services.topology().by_node_id.keys() - adopted_s.keys()):
            topology, waited_s = services.topology(), now_s() - began_s
            is_late = waited_s >= timeout_s
            if not any(map(is_awaited, missing)):
                if self.lease.is_in_force(adopted_s):
                    return topology.names(missing)
                live = set(filter(services.context.transport.is_alive, missing))
                may_reach_majority = all(majorities(topology, {*adopted_s, *live}))
                can_succeed = may_reach_majority or len(live) == len(missing)
                is_late |= waited_s >= EXPIRED_AFTER_S and not can_succeed
            if is_late:
                raise NotInForce(topology.names(missing))
            for node_id in missing:
                if ask_at_s.get(node_id, began_s) <= now_s():
                    ask_at_s[node_id] = inf
                    services.context.transport.send(node_id, AdoptPolicies(), on_reply)
            await asyncio.sleep(ANNOUNCE_POLL_S)
        return ()
