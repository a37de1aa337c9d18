import asyncio
from types import SimpleNamespace

import pytest

from kvstore.cluster.coordination.write_gate import WriteGate
from kvstore.cluster.protocol.messages.snapshots import HoldWrites
from kvstore.cluster.write_path.hooks import WriteHooks
from kvstore.storage.ranges import KeyRange
from tests.support.virtual_time import VirtualTimeLoop


@pytest.mark.parametrize("is_transaction", [True, False])
@pytest.mark.parametrize(("timeout_s", "expected_s"), [(1.0, 0.1), (5.0, 2.0)])
def test_longer_hold_delays_a_waiting_write_only_within_its_timeout(is_transaction, timeout_s, expected_s):
    async def waited_s():
        loop, hooks = asyncio.get_running_loop(), WriteHooks()
        gate, began_s = WriteGate(SimpleNamespace(monotonic_s=loop.time), hooks, set()), loop.time()

        def hold(name, length_ms):
            gate.handle(HoldWrites(hold=name, ranges=[KeyRange(b"a", b"b")], length_ms=length_ms), lambda *_: None, 0)

        hold("short", 500)
        loop.call_later(0.1, hold, "long", 2_000)
        if is_transaction:
            await hooks.wait([b"a"], timeout_s)
        else:
            begun = loop.create_future()
            hooks.delay([b"a"], timeout_s, begun.set_result)
            await begun
        return loop.time() - began_s

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert runner.run(waited_s()) == pytest.approx(expected_s, abs=0.01)
