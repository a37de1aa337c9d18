"""A client whose transactions form groups: it sends many at once to one node, and most have no key in common."""

import asyncio

from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import AtomicOperation
from tests.simulation.history import Violation
from tests.simulation.transaction_checks import PAIRS, reads_of
from tests.simulation.transaction_clients import TransactionClient

FAILING_SHARE = 0.2
"""The share of the appends whose comparison is false. Such a member leaves its group after it has locked one key."""


class GroupClient(TransactionClient):
    """Appends each line to both logs of a pair. The logs of a pair must therefore always be equal."""

    async def run(self) -> None:
        random = self.random
        while self.loop.time() < self.world.load_ends_s:
            await asyncio.sleep(random.expovariate(1 / self.options.think_s))
            host = self.node()
            pairs = [*random.sample(PAIRS, random.randint(3, len(PAIRS))), random.choice(PAIRS)]
            crashed = [self.world.machines[host]] if random.random() < self.options.coordinator_crashes else []
            await asyncio.gather(
                *(self.append_to_both(host, pair) for pair in pairs),
                self.mixed_transaction(self.name, host),
                self.execute(self.node(), reads_of(random.choice(PAIRS))),
                *(self.world.injector.crash_coordinator(machine, random) for machine in crashed),
            )

    async def append_to_both(self, host: int, pair: tuple[bytes, bytes]) -> None:
        first, append = self.new_log_line(pair[0])
        comparison = AtomicOperation(None, equals=b"no line" if self.random.random() < FAILING_SHARE else None)
        await self.execute(host, [(first, append), (pair[1], append), (self.random.choice(pair), comparison)])

    async def read_all_pairs(self, timeout_s: float, host: int | None = None) -> None:
        host = self.node() if host is None else host
        for pair in PAIRS:
            if not isinstance(result := await self.execute(host, reads_of(pair), timeout_s), TxnApplied):
                raise Violation(f"The read of {pair} failed: {result}")
