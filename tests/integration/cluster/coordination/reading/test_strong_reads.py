"""Tests strong reads and strong listings while a proposal is accepted by only one replica."""

from kvstore.cluster.model.requests import ListOk, ReadOk, TimedOut, WriteOk
from kvstore.cluster.protocol.messages.replication import Accept, Forward, Prepare, ReadRecord
from tests.support.in_process_cluster import Delivery, form_cluster

KEY = b"key"


async def test_read_times_out_when_its_forwarded_read_back_gets_no_reply() -> None:
    """Promises block the read's write-back, so the read is forwarded to the primary, which is paused."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"committed")
    uncommitted = await cluster.accept_on_one_replica(2, key, b"uncommitted")
    for node_id in (0, 1):
        await cluster.send(node_id, Prepare(key, cluster.nodes[node_id].ballots.next_ballot(uncommitted.ballot + 5000)))
    cluster.network.add_rule(Delivery.SILENT, Forward)
    cluster.network.add_rule(Delivery.UNSENT, Accept, ReadRecord, source=1, target=0)
    outcome = await cluster.get(1, key, timeout_s=1)
    assert isinstance(outcome, TimedOut)


async def test_timed_out_read_names_the_replicas_that_replied() -> None:
    cluster = await form_cluster()
    await cluster.put(0, KEY, b"value")
    cluster.network.add_rule(Delivery.SILENT, ReadRecord)
    outcome = await cluster.get(0, KEY, timeout_s=1)
    assert outcome == TimedOut(2, 1, ("n0",))


async def test_strong_listing_returns_only_values_that_a_majority_holds() -> None:
    """Otherwise a later strong read could return an older value than the listing did."""
    cluster = await form_cluster()
    written = await cluster.put(0, KEY, b"committed")
    assert isinstance(written, WriteOk)
    await cluster.accept_on_one_replica(2, KEY, b"uncommitted")
    listed = await cluster.page(0, b"")
    cluster.network.cut_off(2)  # The proposal is lost now, unless the listing committed it.
    read = await cluster.get(0, KEY)
    assert isinstance(listed, ListOk)
    assert isinstance(read, ReadOk)
    assert [(row.version, row.value) for row in listed.entries] == [(read.record.version, read.record.value)]
