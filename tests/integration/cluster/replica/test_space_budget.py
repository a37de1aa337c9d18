import pytest

from kvstore.cluster.protocol.messages.replication import Accept, AcceptedMany, AcceptMany
from kvstore.cluster.replica.space_budget import LOW_BYTES, SpaceBudget
from kvstore.storage.ballot import NONE
from kvstore.storage.disk_usage import WRITE_AMPLIFICATION
from kvstore.storage.record import Record
from tests.support.in_process_cluster import form_cluster


@pytest.mark.parametrize("sizes", [[100] * 50, [100_000] * 3, [0, 10, 3_000, 500_000]])
async def test_one_charge_for_many_values_covers_their_separate_charges(sizes: list[int]) -> None:
    node = (await form_cluster()).nodes[0]
    together, separately = SpaceBudget(node.engine, node.commits), SpaceBudget(node.engine, node.commits)
    for budget in (together, separately):
        budget.update(2 * LOW_BYTES * WRITE_AMPLIFICATION)
    assert together.charge_if_plentiful(sum(sizes), len(sizes))
    assert all(map(separately.charge, sizes))
    assert together._left_bytes <= separately._left_bytes < 2 * LOW_BYTES


async def test_nearly_full_replica_accepts_only_the_values_of_a_message_that_fit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = await form_cluster()
    node = cluster.nodes[0]
    free_bytes = int(node.replica.space.kept_bytes + 50_000 * WRITE_AMPLIFICATION)
    monkeypatch.setattr(node.engine, "free_bytes", lambda: (free_bytes, 1 << 40))
    node.replica.space.update(free_bytes)
    accepts = [
        Accept(b"%d" % size, Record(ballot, ballot, False, bytes(size)), NONE)
        for size, ballot in zip((10, 100_000, 20), node.ballots.next_ballots(3), strict=True)
    ]
    reply = await cluster.send(0, AcceptMany(accepts))
    assert isinstance(reply, AcceptedMany)
    assert reply.skipped == [1]
