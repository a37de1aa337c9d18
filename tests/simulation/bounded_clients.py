"""Clients that read with a bound on staleness while they change the keys. The checker is that of `kvstore verify`."""

import asyncio
from typing import TYPE_CHECKING, Any

from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.requests import ReadOk, ReadRequest, Unknown, WriteOk
from kvstore.tools.verify.checkers import bounded_reads
from kvstore.tools.verify.describe import describe_operation
from kvstore.tools.verify.history import Invocation, OperationKind
from tests.simulation.clients import SimulatedClient, text_of
from tests.simulation.history import Violation
from tests.simulation.machine import ConnectionBroken
from tests.support import commands
from tests.support.write_requests import WriteRequest

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

KEYS = 2
GROUP_S = 4.0
"""The clients then move on to new keys, because one delete with an unknown outcome explains every later absence."""
BOUNDS_S = (0.05, 0.3, 1.0, 3.0)
TTLS_MS = (0, 0, 0, 100, 500)
WRITE_SHARE = 0.25
DELETE_SHARE = 0.2


class BoundedClient(SimulatedClient):
    """A client that does not wait for its responses, so that reads also arrive at nodes that are paused or cut off."""

    async def run(self) -> None:
        random = self.random
        calls = []
        while self.loop.time() < self.world.load_ends_s:
            await asyncio.sleep(random.expovariate(4 / self.options.think_s))
            group = int(self.loop.time() / GROUP_S) - (random.random() < 0.1)
            keys = [f"bounded/{group}/{number}" for number in random.sample(range(KEYS), random.randint(1, KEYS))]
            host, bound_s = self.node(), random.choice(BOUNDS_S)
            calls += [asyncio.ensure_future(self._read(host, key, bound_s)) for key in keys]
            if random.random() < WRITE_SHARE:
                calls.append(asyncio.ensure_future(self._write(self.node(), keys[0])))
        await asyncio.gather(*calls)

    def _begin(self, kind: OperationKind, key: str, host: int, **fields: Any) -> Invocation:
        return self.world.bounded_calls.begin(next(self.loop.ids), kind, key, node=f"n{host}", **fields)

    async def _write(self, host: int, key: str) -> None:
        value = None if self.random.random() < DELETE_SHARE else self._new_value()
        ttl_ms = self.random.choice(TTLS_MS) if value else 0
        kind, recorder = OperationKind.PUT if value else OperationKind.DELETE, self.world.bounded_calls
        call = self._begin(kind, key, host, value=value, ttl=ttl_ms / 1000)
        data, timeout_s = value.encode() if value else None, self.options.timeout_s
        request = WriteRequest(key.encode(), data, "", Level.STRONG, majority(self.n), timeout_s, ttl_ms=ttl_ms)
        outcome = await self.call(host, lambda node: commands.submit(node, request), timeout_s)
        if isinstance(outcome, WriteOk):
            recorder.ok(call, version=outcome.version)
        else:
            recorder.end(call, "unknown" if isinstance(outcome, Unknown | ConnectionBroken) else "fail")

    async def _read(self, host: int, key: str, bound_s: float) -> None:
        recorder, timeout_s = self.world.bounded_calls, self.options.timeout_s
        claims = {"max_staleness": bound_s, "clocks_agree": self.options.has_exact_clocks}
        call = self._begin(OperationKind.BOUNDED_READ, key, host, **claims)
        request = ReadRequest(key.encode(), Level.STRONG, majority(self.n), timeout_s, max_staleness_s=bound_s)
        outcome = await self.call(host, lambda node: node.router.read(request), timeout_s)
        if not isinstance(outcome, ReadOk):
            recorder.fail(call)
            return
        value = outcome.record and text_of(outcome.record.value)
        recorder.ok(call, value=value, version=value and outcome.record.version, age=outcome.age_s or 0.0)


def check(world: SimulatedWorld) -> None:
    """Raise Violation if a read has broken its bound, understated its age, or ignored a TTL."""
    for finding in bounded_reads.check(world.bounded_calls.history()).findings[:1]:
        lines = (f"  {op.start:.4f}..{op.end} {describe_operation(op)}" for op in finding.operations)
        raise Violation("\n".join([finding.message, *lines]))
