"""Clients that list and delete what they have just appended at the same node, while nodes are cut off at random."""

import asyncio
from dataclasses import replace
from typing import Any

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import AppendAction, AtomicOperation, OperationResult, SetAction
from kvstore.cluster.model.requests import ListOk, ListRequest, ReadOk, ReadRequest, WriteOk
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from tests.simulation import outbox_sessions
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import Violation
from tests.simulation.outbox_clients import change_at
from tests.simulation.world import SimulatedWorld
from tests.support import commands
from tests.support.write_requests import WriteRequest

OPTIONS = replace(outbox_sessions.OPTIONS, partitions=4, delay_s=0.01)
CLIENTS = 3
ROUNDS = 10
TIMEOUT_S = 2.0


class CartClient(SimulatedClient):
    """Uses a new key in each round, so the key's final value shows whether its delete has stayed in order."""

    async def run_rounds(self, name: str) -> dict[str, bytes | None]:
        """Return the value that each deleted key must end with."""
        expected: dict[str, bytes | None] = {}
        for number in range(ROUNDS):
            self.host, key = self.node(), f"cart/{name}/{number}"
            if not await self._append(key, b"old"):
                continue
            if self.random.random() < 0.5:
                await self._check_listing(key)
            await asyncio.sleep(self.random.choice((0.0, self.random.uniform(0, 0.3))))
            if not await self._delete(key.encode()):
                continue
            if self.random.random() < 0.5:
                expected[key] = None
            elif await self._append(key, b"new"):
                expected[key] = b"new"
        return expected

    async def _send(self, work: Any) -> Any:
        return await self.call(self.host, work, TIMEOUT_S)

    async def _append(self, key: str, value: bytes) -> bool:
        action = AppendAction(value, "", 100)
        return isinstance(await self._send(lambda node: change_at(node, key, action, 0, TIMEOUT_S)), OperationResult)

    def _level(self) -> tuple[Level, int]:
        return self.random.choice(((Level.WEAK, 1), (Level.EVENTUAL, 1), (Level.STRONG, 2)))

    async def _check_listing(self, key: str) -> None:
        limit = self.random.choice((0, 10))
        request = ListRequest(key.encode(), None, limit, bool(limit), *self._level(), TIMEOUT_S)
        page = await self._send(lambda node: node.listings.page(request))
        if isinstance(page, ListOk) and (page.count != 1 or any(row.value != b"old" for row in page.entries)):
            raise Violation(f"n{self.host} does not list its own append to {key}: {request}, {page}")

    async def _delete(self, key: bytes) -> bool:
        if self.random.random() < 0.2:
            transaction = TransactionRequest([(key, AtomicOperation(SetAction(None)))], 2, TIMEOUT_S)
            outcome = await self._send(lambda node: commands.submit(node, transaction))
            return isinstance(outcome, TxnCompleted) and isinstance(outcome.result, TxnApplied)
        request = WriteRequest(key, None, "", *self._level(), TIMEOUT_S)
        return isinstance(await self._send(lambda node: commands.submit(node, request)), WriteOk)

    async def delete_while_delivery_stalls(self, after_s: float) -> None:
        """Stall the delivery's transaction, as a slow peer would, until a weak delete has been acknowledged."""
        self.host = 0
        delivery = self.world.machines[self.host].process.node.outbox.delivery
        transact, is_deleted = delivery._transact, asyncio.Event()

        async def stalled(request: TransactionRequest) -> Any:
            await is_deleted.wait()
            return await transact(request)

        delivery._transact = stalled
        assert await self._append("cart", b"old")
        await asyncio.sleep(after_s)
        request = WriteRequest(b"cart", None, "", Level.WEAK, 1, TIMEOUT_S)
        assert isinstance(await self._send(lambda node: commands.submit(node, request)), WriteOk)
        is_deleted.set()

    async def cut_off_nodes(self) -> None:
        while True:
            await asyncio.sleep(self.random.uniform(0.3, 2.0))
            self.world.network.isolate(self.node())
            await asyncio.sleep(self.random.uniform(0.1, 4.0))
            self.world.network.heal_all()

    async def check_final(self, expected: dict[str, bytes | None]) -> None:
        self.host = self.node()
        for key, value in expected.items():
            request = ReadRequest(key.encode(), Level.STRONG, 2, TIMEOUT_S)
            found = await self._send(lambda node, one=request: node.router.read(one))
            if not isinstance(found, ReadOk) or (found.record and found.record.value) != value:
                raise Violation(f"{key} must be {value} after its delete, but a strong read returns {found}")


async def list_and_delete(world: SimulatedWorld) -> None:
    await asyncio.sleep(outbox_sessions.SETTLED_S)
    clients = [CartClient(world, f"cart{number}", CLIENTS * world.seed + number) for number in range(CLIENTS)]
    faults = asyncio.ensure_future(clients[0].cut_off_nodes())
    try:
        results = await asyncio.gather(*(client.run_rounds(str(number)) for number, client in enumerate(clients)))
    finally:
        faults.cancel()
    world.network.heal_all()
    await _wait_for_deliveries(world)
    assert any(results)
    for client, expected in zip(clients, results, strict=True):
        await client.check_final(expected)


async def delete_during_delivery(world: SimulatedWorld, after_s: float = 0.2) -> None:
    await asyncio.sleep(outbox_sessions.SETTLED_S)
    client = CartClient(world, "cart", 0)
    await client.delete_while_delivery_stalls(after_s)
    await _wait_for_deliveries(world)
    await client.check_final({"cart": None})


async def _wait_for_deliveries(world: SimulatedWorld) -> None:
    nodes = [machine.process.node for machine in world.machines]
    await world.wait_until(
        lambda: not any(node.undelivered_writes().waiting for node in nodes), 60.0, "all is delivered"
    )
