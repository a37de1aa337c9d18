"""Clients that patch, put and delete JSON documents at all nodes, and the check that the order of time decides."""

import asyncio
import json
from contextlib import contextmanager
from dataclasses import replace
from itertools import product

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AtomicOperation, OperationResult, PatchAction
from kvstore.cluster.model.requests import ReadOk, ReadRequest, ReplicasUnavailable, WriteOk
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from tests.simulation import outbox_sessions
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import Violation
from tests.simulation.outbox_clients import change_at
from tests.specification.model.merge_patch import merge_patch
from tests.support import commands
from tests.support.merge_patches import draw_object
from tests.support.write_requests import WriteRequest

OPTIONS = replace(outbox_sessions.OPTIONS, partitions=4, delay_s=0.01, purge_after_s=1.0, aggressive_gc=True)
TIMEOUT_S = 2.0
ORDERED_S = 1.05
"""Of two writes that are this far apart, the later one wins."""
DOCUMENTS = 40
WRITES_PER_DOCUMENT = 4


class PatchClient(SimulatedClient):
    def __init__(self, world, name="patches", number=0):
        super().__init__(world, name, 1_000 * world.seed + number)

    async def write(self, host, key, kind, body, level=Level.WEAK):
        """Return True if the write is acknowledged, False if it has certainly failed, and None otherwise."""
        text, needed = json.dumps(body).encode(), self.world.topology.majority if level is Level.STRONG else 1
        if kind == "patch" and level is Level.WEAK:
            action = PatchAction(text, 1 << 20)
            outcome = await self.call(host, lambda node: change_at(node, key, action, 0, TIMEOUT_S), TIMEOUT_S)
        else:
            if kind == "patch":
                operations = [(key.encode(), AtomicOperation(PatchAction(text, 1 << 20)))]
                request = TransactionRequest(operations, needed, TIMEOUT_S)
            else:
                request = WriteRequest(key.encode(), None if body is None else text, "", level, needed, TIMEOUT_S)
            outcome = await self.call(host, lambda node: commands.submit(node, request), TIMEOUT_S)
        if isinstance(outcome, ReplicasUnavailable):
            return False
        return isinstance(outcome, OperationResult | WriteOk | TxnCompleted) or None

    async def must_write(self, *arguments):
        assert await self.write(*arguments), arguments

    async def read(self, host, key, level=Level.STRONG):
        request = ReadRequest(key.encode(), level, self.world.topology.majority if level is Level.STRONG else 1, 4.0)
        found = await self.call(host, lambda node: node.router.read(request), 4.0)
        assert isinstance(found, ReadOk), found
        return found.record

    async def check(self, key, allowed, host=0, level=Level.STRONG):
        record = await self.read(host, key, level)
        document = json.loads(record.value) if record and record.value else None
        if document not in allowed:
            raise Violation(f"{key} is {document} at n{host}, but the order of its writes gives one of {allowed}")

    async def edit_in_turn(self, key):
        """Write a document through random nodes, and return the results that it may have."""
        allowed = [None]
        await asyncio.sleep(self.random.uniform(0.0, 10.0))
        for _ in range(WRITES_PER_DOCUMENT):
            kind = self.random.choice(("patch", "patch", "patch", "put", "delete"))
            body = None if kind == "delete" else draw_object(self.random)
            level = self.random.choice((Level.WEAK, Level.WEAK, Level.WEAK, Level.STRONG))
            is_applied = await self.write(self.node(), key, kind, body, level)
            if is_applied is None and level is Level.STRONG:
                return None  # It may take effect at any later time.
            results = [merge_patch(each, body) if kind == "patch" else body for each in allowed]
            allowed = results if is_applied else allowed if is_applied is False else allowed + results
            await asyncio.sleep(ORDERED_S + self.random.expovariate(1.0))
        return allowed

    async def edit_own_field(self, key):
        """Count in a field of a shared document at one node, and return the values that the field may have."""
        host, allowed = self.node(), [None]
        for number in range(40):
            is_applied = await self.write(host, key, "patch", {"fields": {self.name: number}})
            allowed = [number] if is_applied else allowed if is_applied is False else [*allowed, number]
            await asyncio.sleep(self.random.expovariate(2.5))
        return allowed

    async def inject_faults(self):
        while True:
            await asyncio.sleep(self.random.uniform(0.3, 4.0))
            if self.random.random() < 0.3:
                machine = self.world.machines[self.node()]
                machine.kill("between patches")
                machine.start()
            else:
                self.world.network.isolate(self.node())
                await asyncio.sleep(self.random.uniform(1.0, 8.0))
                self.world.network.heal_all()

    @contextmanager
    def stalled_delivery(self, host):
        """Keep a node's patches in its outbox although the node is healthy."""
        delivery = self.world.machines[host].process.node.outbox.delivery
        delivery._must_wait = lambda change: True
        yield
        del delivery._must_wait

    async def settle(self):
        self.world.network.heal_all()
        await asyncio.sleep(5.0)
        await self.world.wait_until(lambda: not self.world.pending_work(), 300.0, "all is delivered")
        nodes = [machine.process.node for machine in self.world.machines]
        await self.world.wait_until(
            lambda: not any(node.undelivered_writes().waiting for node in nodes), 60.0, "the outboxes are empty"
        )


async def edit_through_faults(world):
    await asyncio.sleep(outbox_sessions.SETTLED_S)
    clients = [PatchClient(world, f"client{number}", number) for number in range(DOCUMENTS + 4)]
    in_turn, counting = clients[:DOCUMENTS], clients[DOCUMENTS:]
    faults = asyncio.ensure_future(clients[0].inject_faults())
    try:
        results = await asyncio.gather(
            *(client.edit_in_turn(client.name) for client in in_turn),
            *(client.edit_own_field("shared") for client in counting),
        )
    finally:
        faults.cancel()
    await clients[0].settle()
    for client, allowed in zip(in_turn, results, strict=False):
        if allowed is not None:
            await client.check(client.name, allowed, client.node())
    names = [client.name for client in counting]
    await clients[0].check(
        "shared",
        [
            {"fields": {name: value for name, value in zip(names, values, strict=True) if value is not None}}
            for values in product(*results[DOCUMENTS:])
        ],
    )


async def deliver_a_put_after_later_patches(world):
    """A weak read that finds both shows the merged document too."""
    await asyncio.sleep(outbox_sessions.SETTLED_S)
    client = PatchClient(world)
    for key in ("put", "deleted"):
        await client.must_write(1, key, "put", {"old": 1}, Level.STRONG)
    world.network.isolate(0)
    await asyncio.sleep(outbox_sessions.CUT_NOTICED_S)
    await client.must_write(0, "put", "put", {"a": 1, "b": 1})
    await client.must_write(0, "deleted", "delete", None)
    await asyncio.sleep(ORDERED_S)
    for key in ("put", "deleted"):
        await client.must_write(1, key, "patch", {"b": 2}, Level.STRONG)
    world.network.heal_all()
    for _ in range(300):
        await client.check("put", [{"a": 1, "b": 1}, {"a": 1, "b": 2}], 0, Level.WEAK)
        await asyncio.sleep(0.01)
    await client.settle()
    await client.check("put", [{"a": 1, "b": 2}])
    await client.check("deleted", [{"b": 2}])


async def purge_a_delete_before_an_older_patch_arrives(world):
    """Below a GC watermark, an absent key counts as deleted, so the patch of a new document would be lost."""
    await asyncio.sleep(outbox_sessions.SETTLED_S)
    client = PatchClient(world)
    with client.stalled_delivery(0):
        for key in ("new", "deleted"):
            await client.must_write(0, key, "patch", {"a": 1})
        await asyncio.sleep(ORDERED_S)
        for key in ("deleted", *map(str, range(20))):
            await client.must_write(1, key, "delete", None, Level.STRONG)
        await asyncio.sleep(60.0)
    await client.settle()
    await client.check("new", [{"a": 1}])
    await client.check("deleted", [None])


async def put_under_a_prepared_ballot(world, pause_s=1.2, host=1):
    """The first put leaves its primary with a ballot for the second one, which is older than the patch."""
    await asyncio.sleep(outbox_sessions.SETTLED_S)
    client = PatchClient(world)
    for _ in range(2):
        await client.must_write(1, "doc", "put", {}, Level.STRONG)
    await asyncio.sleep(0.3)
    with client.stalled_delivery(0):
        await client.must_write(0, "doc", "patch", {"a": 1})
        await asyncio.sleep(pause_s)
        put = asyncio.ensure_future(client.must_write(host, "doc", "put", {"b": 1}, Level.STRONG))
        await asyncio.sleep(0.2)
    await put
    await client.settle()
    await client.check("doc", [{"b": 1}])


async def put_right_after_a_patch_at_its_node(world):
    await put_under_a_prepared_ballot(world, pause_s=0.0, host=0)


async def remove_the_marks(world):
    await asyncio.sleep(outbox_sessions.SETTLED_S)
    client = PatchClient(world)
    await client.must_write(0, "doc", "patch", {"a": {"b": 1}})
    await client.must_write(0, "doc", "patch", {"c": None}, Level.STRONG)
    before = await client.read(0, "doc")
    await asyncio.sleep(300.0)
    after = [await client.read(host, "doc", Level.WEAK) for host in range(3)]
    if not before.marks or {(each.version, each.value, each.marks) for each in after} != {
        (before.version, before.value, b"")
    }:
        raise Violation(f"The marks of {before} were not removed, or the document has changed: {after}")
