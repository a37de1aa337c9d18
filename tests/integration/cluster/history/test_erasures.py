"""Tests in virtual time that the erasure of a prefix applies to versions that are ahead of the clock."""

import pytest

from kvstore.cluster.history.service import ReturnedValue
from tests.support.in_process_cluster import Cluster, form_cluster


async def replaced_value(cluster: Cluster, key: bytes) -> ReturnedValue:
    old, new = [await cluster.put(0, key, value) for value in (b"secret", b"new")]
    return ReturnedValue(key, old.version, new.version)


@pytest.mark.parametrize(("members", "lead_ms"), [(3, 400), (3, 2_000), (5, 400)])
async def test_prefix_erasure_applies_to_versions_that_are_ahead(members: int, lead_ms: int) -> None:
    """Among five members, the erasing node is not a replica of the key, and so has not seen its versions."""
    cluster = await form_cluster(members)
    key = cluster.key_without_replica_on(2) if members == 5 else b"key"
    for node_id in set(range(members)) - {2}:
        ballots = cluster.nodes[node_id].services.context.ballots
        ballots.absorb_time(ballots.now_ms() + lead_ms)
    value = await replaced_value(cluster, key)

    await cluster.nodes[2].history.erase_prefix(key, b"", 5.0)

    assert await cluster.nodes[1].history.erased_among([value], 5.0) == {value}


async def test_prefix_erasure_spares_later_writes() -> None:
    cluster = await form_cluster()
    await cluster.nodes[2].history.erase_prefix(b"config/", b"", 5.0)

    assert await cluster.nodes[1].history.erased_among([await replaced_value(cluster, b"config/key")], 5.0) == set()
