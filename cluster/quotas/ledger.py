"""Keeps this node's view of the usage of each quota, and hands out the room that is left.

The view is the result of the last *exchange*, in which the node asks all members for their tallies, plus a *charge* for
each write that it has admitted and that the exchange may have missed. A write that fits a cautious estimate is admitted
at once. Any other waits for another exchange, so an estimate never causes a refusal. Such an early exchange covers
only the quotas that need it.

A weak write that cannot be delivered is *stranded*. No tally can include it, so its charge is exact, and no exchange
waits for it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import median_high

from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.model.policies import Policy, PolicyTable
from kvstore.cluster.model.quotas import NOTHING, Growth, Usage, excess_of
from kvstore.cluster.model.requests import OverQuota
from kvstore.cluster.protocol.messages.policies import QuotaUsage, ReadQuotaUsage
from kvstore.cluster.protocol.messages.replication import Respond
from kvstore.cluster.quotas.tally import Tallies
from kvstore.cluster.runtime.tasks import poll_until

EXCHANGE_INTERVAL_S = 1.0
EXCHANGE_PAUSE_S = 0.02
"""The shortest time between two exchanges, which limits the cost of an application that keeps hitting its quota."""
EXCHANGE_TIMEOUT_S = 1.0
STRAGGLERS_S = 0.05
"""Once a majority of each partition has replied, an exchange waits for the others this long, plus their distance."""
REFUSALS_MAX = 10
"""After this many refusals between two regular exchanges, a full quota refuses writes without another exchange.

Waiting writes would otherwise use up the node's limit on requests in flight, which all applications share.
"""
WAIT_SHARE = 0.4
"""The fraction of its timeout that a request may wait for an exchange."""
RUNNING_WAIT_S = 1.0
"""Before a refusal, an admitted write gets this long to finish, because an exchange during it may count it twice."""
REFUSAL_SHOWN_S = 300.0
"""How long a refused write can make its quota count as full, so that an application that has given up is noticed."""
FIRST_COUNT_WAIT_S = 5.0
"""How long after a start or a new quota writes wait for the first count. After that, what has been counted decides."""


@dataclass(eq=False, slots=True, weakref_slot=True)
class Charge:
    """The room that an admitted write takes until the tallies include it."""

    began_s: float = 0.0
    is_uncounted: Callable[[], bool] = lambda: True
    is_stranded: Callable[[], bool] = lambda: False

    def finish(
        self, is_undelivered: Callable[[], bool] = lambda: False, is_stranded: Callable[[], bool] = lambda: False
    ) -> None:
        """Note that the write has its outcome. A weak write may still be waiting at this node."""
        self.is_uncounted = is_undelivered
        self.is_stranded = is_stranded


@dataclass(eq=False)
class _Account:
    wait_until_s: float
    """Until when writes wait for the first count. It is 0 once that has ended."""
    by_partition: dict[int, Usage] = field(default_factory=dict)
    counted: Usage = NOTHING
    charges: dict[Charge, Usage] = field(default_factory=dict)
    charged: Usage = NOTHING
    stranded_charges: dict[Charge, Usage] = field(default_factory=dict)
    stranded: Usage = NOTHING
    written: Usage = NOTHING
    """Tallies.written() at the start of the last exchange."""
    waiters: int = 0
    refusals: int = 0
    """The number of refusals since the last regular exchange."""
    wants_exchange: bool = False
    last_refusal: OverQuota | None = None
    """The next write that this node admits clears it."""
    full_until_s: float = 0.0

    @property
    def known(self) -> Usage:
        """The usage at the last exchange, including the writes that were stranded then."""
        return self.counted + self.stranded

    def ended_charges(self) -> list[Charge]:
        return [charge for charge in (*self.charges, *self.stranded_charges) if not charge.is_uncounted()]

    def settle(self, ended: Iterable[Charge]) -> None:
        """Drop the charges that had ended before an exchange, and set the stranded ones aside."""
        for charge in ended:
            self.charged -= self.charges.pop(charge, NOTHING)
            self.stranded -= self.stranded_charges.pop(charge, NOTHING)
        for charge in [charge for charge in self.charges if charge.is_stranded()]:
            usage = self.stranded_charges[charge] = self.charges.pop(charge)
            self.charged -= usage
            self.stranded += usage

    def merge(self, prefix: bytes, reports: Iterable[QuotaUsage], partitions: int) -> None:
        """Take the median of each partition's replicas, which ignores one that lags. Without any, keep the figure."""
        complete: defaultdict[int, list[Usage]] = defaultdict(list)
        reports = [report for report in reports if prefix in report.by_prefix]
        used = set(self.by_partition).union(*(report.by_prefix[prefix] for report in reports))
        covered: set[int] = set()
        for report in reports:
            is_counting = prefix in report.counting
            if self.wait_until_s and not is_counting:
                covered.update(report.partitions)
            for partition in used.intersection(report.partitions) if used else ():
                usage = report.by_prefix[prefix].get(partition, NOTHING)
                if is_counting:
                    self.by_partition[partition] = usage.at_least(self.by_partition.get(partition, NOTHING))
                else:
                    complete[partition].append(usage)
        for partition, found in complete.items():
            keys, sizes = [each.keys for each in found], [each.size for each in found]
            self.by_partition[partition] = Usage(median_high(keys), median_high(sizes))
        self.counted = sum(self.by_partition.values(), NOTHING)
        if len(covered) == partitions:
            self.wait_until_s = 0.0


class QuotaLedger:
    def __init__(self, services: NodeServices, policies: Policies) -> None:
        self._policies = policies
        self._services = services
        self._now_s = services.context.clock.monotonic_s
        self._tallies = Tallies(services)
        self._accounts: dict[bytes, _Account] = {}
        self._waiting: dict[asyncio.Future[Charge | OverQuota], Growth] = {}
        self._wants_exchange = asyncio.Event()
        self.quotas: dict[bytes, Policy] = {}
        self._regular_exchange_s = self._now_s()
        self.adopt(policies.table)

    def adopt(self, table: PolicyTable) -> None:
        self.table = table
        earlier, self.quotas = self.quotas, table.quotas()
        self.prefixes = tuple(self.quotas)
        self._accounts = {
            prefix: self._accounts.get(prefix) or _Account(self._now_s() + FIRST_COUNT_WAIT_S) for prefix in self.quotas
        }
        for prefix, _ in self.quotas.items() - earlier.items():
            self._accounts[prefix].wants_exchange = True
            self._accounts[prefix].refusals = 0
        self._wants_exchange.set()

    def usage(self) -> dict[bytes, Usage]:
        """Return the usage of each quota at the last exchange."""
        return {prefix: account.counted for prefix, account in self._accounts.items()}

    async def current_usage(self, timeout_s: float, prefixes: Iterable[bytes] | None = None) -> dict[bytes, Usage]:
        """Return the usage of each quota, after an exchange for those with these prefixes, or else for all."""
        if self.quotas:
            await self._after_exchange(dict.fromkeys(self.quotas if prefixes is None else prefixes, NOTHING), timeout_s)
        return self.usage()

    def note_refusal(self, refusal: OverQuota) -> None:
        """Remember a refused write. A single one that exceeds the whole quota does not show that the quota is full."""
        if account := self._accounts.get(refusal.prefix):
            is_full = refusal.growth <= refusal.limit or account.last_refusal is not None
            account.last_refusal = refusal
            account.full_until_s = self._now_s() + REFUSAL_SHOWN_S if is_full else 0.0

    def refused_writes(self) -> list[tuple[bytes, str, int]]:
        """Return MemberReport.refused_writes. The room includes the stranded writes, which no other member knows."""
        found: list[tuple[bytes, str, int]] = []
        for prefix, account in self._accounts.items():
            if (refusal := account.last_refusal) and self._now_s() < account.full_until_s:
                stranded = account.stranded.keys if refusal.unit == "keys" else account.stranded.size
                found.append((prefix, refusal.unit, refusal.growth + stranded))
        return found

    def handle(self, request: ReadQuotaUsage, respond: Respond, token: int) -> None:
        respond(token, replace(self._tallies.report(request.prefixes), policies_version=self._policies.version))

    # -- admission ---------------------------------------------------------------------------------------------------

    def try_charge(self, growth: Growth) -> Charge | None:
        """Admit a write if it clearly fits."""
        if self._repeated_refusal(growth) or self._accounts_in_doubt(growth):
            return None
        return self._charge(growth)

    def _accounts_in_doubt(self, growth: Growth) -> list[_Account]:
        """Return the accounts that a write must wait for, and request an exchange for those that are near a limit."""
        found = []
        for prefix, account in self._accounts_of(growth).items():
            quota, recent = self.quotas[prefix], self._recent_growth(prefix, account)
            if excess_of(prefix, quota, account.known + recent * 2, growth[prefix]):
                account.wants_exchange = True  # An early exchange usually ends before a write has to wait for it.
                self._wants_exchange.set()
            is_waiting = account.waiters or self._now_s() < account.wait_until_s
            if is_waiting or excess_of(prefix, quota, account.known + recent, growth[prefix]):
                found.append(account)
        return found

    def _repeated_refusal(self, growth: Growth) -> OverQuota | None:
        """Refuse a write if its quota has just refused many, and this node's replica has seen no change since."""
        for prefix, account in self._accounts_of(growth).items():
            is_known = account.refusals >= REFUSALS_MAX and account.written == self._tallies.written(prefix)
            if is_known and (excess := excess_of(prefix, self.quotas[prefix], account.known, growth[prefix])):
                return excess
        return None

    def _recent_growth(self, prefix: bytes, account: _Account) -> Usage:
        """Estimate what all members have admitted since the last exchange, from this node's charges and its replica."""
        topology = self._services.topology()
        members = len(topology.by_node_id)
        stored = (self._tallies.written(prefix) - account.written) * -(-members // topology.n)
        return (account.charged + stored).at_least(account.charged * members)

    async def charge(self, growth: Growth, timeout_s: float) -> Charge | OverQuota:
        """Admit or refuse a write after a new exchange, or at the timeout with what is known by then."""
        if refusal := self._repeated_refusal(growth):
            return refusal
        accounts = self._accounts_in_doubt(growth)  # The other writers under a wider quota must not wait too.
        for account in accounts:
            account.waiters += 1
        try:
            verdict = await self._after_exchange(growth, timeout_s)
        finally:
            for account in accounts:
                account.waiters -= 1
        if isinstance(verdict, OverQuota) and verdict.prefix in self._accounts:
            self._accounts[verdict.prefix].refusals += 1
        return verdict

    async def _after_exchange(self, growth: Growth, timeout_s: float) -> Charge | OverQuota:
        decided: asyncio.Future[Charge | OverQuota] = asyncio.get_running_loop().create_future()
        self._waiting[decided] = growth
        self._wants_exchange.set()
        try:
            await asyncio.wait([decided], timeout=timeout_s)
        except asyncio.CancelledError:
            if decided.done() and isinstance(charge := decided.result(), Charge):
                charge.finish()
            raise
        finally:
            self._waiting.pop(decided, None)
        return decided.result() if decided.done() else self.decide(growth)

    def decide(self, growth: Growth) -> Charge | OverQuota:
        for prefix, account in self._accounts_of(growth).items():
            if excess := excess_of(prefix, self.quotas[prefix], account.known + account.charged, growth[prefix]):
                return excess
        return self._charge(growth)

    def _charge(self, growth: Growth) -> Charge:
        charge = Charge(self._now_s())
        for prefix, account in self._accounts_of(growth).items():
            if growth[prefix] != NOTHING:
                account.charges[charge] = growth[prefix]
                account.charged += growth[prefix]
                account.last_refusal = None
        return charge

    def _accounts_of(self, prefixes: Iterable[bytes]) -> dict[bytes, _Account]:
        """Leave out the quotas that were removed while the write was waiting."""
        return {prefix: self._accounts[prefix] for prefix in prefixes if prefix in self._accounts}

    # -- exchanges ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        while True:
            self._wants_exchange.clear()
            self._tallies.update(self.table)
            if self.quotas or self._waiting:
                await poll_until(self._are_writes_finished, RUNNING_WAIT_S, EXCHANGE_PAUSE_S)
                waiting = list(self._waiting)
                await self._exchange(self._take_due_accounts())
                for decided in waiting:
                    if decided in self._waiting and not self._awaits_first_count(self._waiting[decided]):
                        decided.set_result(self.decide(self._waiting.pop(decided)))
                await asyncio.sleep(EXCHANGE_PAUSE_S)
            if not (self._waiting or self._awaits_first_count(self.quotas)):
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._regular_exchange_s - self._now_s() if self.quotas else None):
                        await self._wants_exchange.wait()

    def _awaits_first_count(self, prefixes: Iterable[bytes]) -> bool:
        return any(self._now_s() < account.wait_until_s for account in self._accounts_of(prefixes).values())

    def _are_writes_finished(self) -> bool:
        since_s = self._now_s() - RUNNING_WAIT_S
        charges = (charge for account in self._accounts.values() if account.waiters for charge in account.charges)
        return not any(
            charge.began_s > since_s and charge.is_uncounted() and not charge.is_stranded() for charge in charges
        )

    def _take_due_accounts(self) -> dict[bytes, _Account]:
        """Return the accounts that the next exchange covers."""
        now_s = self._now_s()
        if is_regular := now_s >= self._regular_exchange_s - EXCHANGE_PAUSE_S:
            self._regular_exchange_s = now_s + EXCHANGE_INTERVAL_S
        awaited = {prefix for growth in self._waiting.values() for prefix in growth}
        due = {}
        for prefix, account in self._accounts.items():
            if is_regular or account.wants_exchange or prefix in awaited or now_s < account.wait_until_s:
                due[prefix] = account
            account.wants_exchange = False
            if is_regular:
                account.refusals = 0
        return due

    async def _collect_reports(self, prefixes: list[bytes]) -> list[QuotaUsage]:
        """Ask the members for their tallies. One that is sick or silent delays this only if a majority needs it."""
        services = self._services
        topology, peer_health = services.topology(), services.context.peer_health
        replica_sets = set(topology.owners)

        def is_majority(peers: Iterable[int]) -> bool:
            members = {services.node_id, *peers}
            return all(2 * len(members.intersection(replicas)) > len(replicas) for replicas in replica_sets)

        live = [
            node_id
            for node_id in topology.by_node_id
            if node_id != services.node_id and services.context.transport.is_alive(node_id)
        ]
        well = [node_id for node_id in live if not peer_health.sickness_of(node_id)]
        peers = well if is_majority(well) else live
        replies = await broadcast(
            services.context.transport,
            dict.fromkeys(peers, ReadQuotaUsage(prefixes)),
            EXCHANGE_TIMEOUT_S,
            is_enough=is_majority,
            stragglers_s=STRAGGLERS_S + peer_health.distances.longest_s(peers),
        )
        reports = {node_id: reply for node_id, reply in replies.items() if isinstance(reply, QuotaUsage)}
        if any(each.policies_version > self._policies.version for each in reports.values()) and is_majority(reports):
            await self._policies.refresh(EXCHANGE_TIMEOUT_S)  # A quota may have been raised without this node.
        return [self._tallies.report(prefixes), *reports.values()]

    async def _exchange(self, accounts: dict[bytes, _Account]) -> None:
        before = [
            (prefix, account, self._tallies.written(prefix), account.ended_charges())
            for prefix, account in accounts.items()
        ]
        reports = await self._collect_reports([*accounts])
        for prefix, account, written, ended in before:
            account.merge(prefix, reports, self._services.trees.partitions)
            account.written = written
            account.settle(ended)
