"""Tests how the primary and the replicas handle the puts of a batch on the fast path."""

import asyncio
from random import Random

import pytest

from kvstore.cluster.coordination.rounds import ROUND_BYTES_MAX
from kvstore.cluster.coordination.writing.fast_path_rules import QUIET_PERIOD_S
from kvstore.cluster.coordination.writing.strong_rounds import AcceptRound
from kvstore.cluster.link.outgoing import OnReply
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    ConditionKind,
    Conflict,
    NodeOverloaded,
    ReplicasUnavailable,
    WriteOk,
)
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    AcceptedMany,
    AcceptMany,
    Forward,
    ForwardMany,
    PeerRequest,
    Prepare,
    PrepareMany,
    ReadRecord,
    Respond,
)
from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.cluster.replica.states import BULK_KEYS_MIN
from kvstore.cluster.write_path.batch import ChangeBatch
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.support import commands
from tests.support.in_process_cluster import (
    DEADLINE_SLACK_S,
    MANY_KEYS,
    PARTITIONS,
    BatchOutcomes,
    Cluster,
    Delivery,
    Node,
    form_cluster,
)
from tests.support.message_recorder import batched_accepts, record_requests
from tests.support.tiers import quick_first
from tests.support.write_requests import WriteOutcomes, WriteRequest

COUNT = 12


async def with_prepared_keys() -> tuple[Cluster, list[bytes]]:
    """Return a cluster and keys for which node 0, their primary, has prepared ballots."""
    cluster = await form_cluster()
    keys = [key for key in MANY_KEYS if cluster.topology.replicas_of(key)[0] == 0][:COUNT]
    assert all(isinstance(outcome, WriteOk) for outcome in (await put_batch(cluster, keys, b"before")).values())
    return cluster, keys


def start_batch(
    cluster: Cluster, keys: list[bytes], value: bytes, timeout_s: float = 5.0, condition: Condition = ALWAYS
) -> BatchOutcomes:
    reported = BatchOutcomes()
    requests = [WriteRequest(key, value, "", Level.STRONG, 2, timeout_s, condition) for key in keys]
    commands.begin_group(cluster.nodes[0], requests, timeout_s, reported)
    return reported


async def put_batch(cluster: Cluster, keys: list[bytes], value: bytes, timeout_s: float = 5.0) -> BatchOutcomes:
    reported = start_batch(cluster, keys, value, timeout_s)
    async with asyncio.timeout(timeout_s + 0.1):
        while len(reported) < len(keys):  # noqa: ASYNC110  # Polling is cheap in virtual time.
            await asyncio.sleep(0.01)
    return reported


async def test_each_batch_of_prepared_keys_takes_one_message_per_replica() -> None:
    """Each round uses the ballots that were promised in the previous round."""
    cluster, keys = await with_prepared_keys()
    for value in (b"one", b"two"):
        recorded = record_requests(cluster)
        outcomes = await put_batch(cluster, keys, value)
        rounds_sent = [
            (target, len(request.accepts)) for target, request in recorded if isinstance(request, AcceptMany)
        ]
        assert sorted(rounds_sent) == [(1, COUNT), (2, COUNT)]
        assert not [request for _, request in recorded if isinstance(request, Prepare | PrepareMany)]
        assert len({outcome.version for outcome in outcomes.values() if isinstance(outcome, WriteOk)}) == COUNT
        assert all(cluster.values_on_disk(key).count(value) >= 2 for key in keys)


async def test_large_batch_of_new_keys_prepares_no_ballots() -> None:
    cluster = await form_cluster()
    await asyncio.sleep(QUIET_PERIOD_S + 1)
    recorded = record_requests(cluster)
    await put_batch(cluster, MANY_KEYS[:100], b"bulk")
    assert {accept.next_ballot for accept in batched_accepts(recorded)} == {NONE}


async def test_batches_that_wait_for_the_same_keys_share_proposals() -> None:
    cluster, keys = await with_new_keys()
    await asyncio.sleep(QUIET_PERIOD_S + 1)
    recorded = record_requests(cluster)
    batches = await asyncio.gather(*(put_batch(cluster, keys, b"%d" % number) for number in range(30)))
    assert {type(outcome) for outcomes in batches for outcome in outcomes.values()} == {WriteOk}
    assert len(batched_accepts(recorded)) <= 2 * 4 * COUNT  # Each of two peers gets at most four rounds.


async def test_batch_prepares_first_while_another_node_sends_weak_writes() -> None:
    cluster, keys = await with_new_keys()
    await asyncio.sleep(QUIET_PERIOD_S + 1)
    await commands.submit(cluster.nodes[1], WriteRequest(keys[0], b"weak", "", Level.WEAK, 3, 5.0))
    recorded = record_requests(cluster)
    await put_batch(cluster, keys, b"strong")
    prepares = [request for _, request in recorded if isinstance(request, PrepareMany)]
    assert keys[0] in {prepare.key for prepare in prepares[0].prepares}
    assert NONE not in {accept.next_ballot for accept in batched_accepts(recorded)}


# -- New keys share a prepare round ------------------------------------------------------------------------------------


async def with_new_keys() -> tuple[Cluster, list[bytes]]:
    """Return a cluster and keys that were never written and whose primary is node 0."""
    cluster = await form_cluster()
    return cluster, [key for key in MANY_KEYS if cluster.topology.replicas_of(key)[0] == 0][:COUNT]


async def test_batch_of_new_keys_takes_two_messages_per_replica() -> None:
    cluster, keys = await with_new_keys()
    recorded = record_requests(cluster)
    outcomes = await put_batch(cluster, keys, b"first")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes.values())
    sizes = [
        (target, len(request.prepares if isinstance(request, PrepareMany) else request.accepts))
        for target, request in recorded
        if isinstance(request, PrepareMany | AcceptMany)
    ]
    assert sorted(sizes) == [(1, COUNT)] * 2 + [(2, COUNT)] * 2
    assert not [request for _, request in recorded if isinstance(request, Prepare | Accept)]
    assert all(cluster.values_on_disk(key).count(b"first") >= 2 for key in keys)


async def test_new_key_that_occurs_twice_in_a_batch_is_written_twice() -> None:
    cluster, keys = await with_new_keys()
    outcomes = await put_batch(cluster, [*keys, keys[3]], b"first")
    earlier = outcomes[3]
    later = outcomes[COUNT]
    assert isinstance(earlier, WriteOk)
    assert isinstance(later, WriteOk)
    assert earlier.version < later.version


async def test_key_with_fences_falls_back_to_its_own_run_and_keeps_its_fences() -> None:
    cluster, keys = await with_new_keys()
    ballot = cluster.nodes[1].ballots.next_ballot()
    fenced = Record(ballot, ballot, False, b"there", fences={"a lock": 7})
    for node_id in (1, 2):
        await cluster.send(node_id, Accept(keys[3], fenced, NONE))
    recorded = record_requests(cluster)
    outcomes = await put_batch(cluster, keys, b"first")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes.values())
    assert {request.key for _, request in recorded if isinstance(request, Prepare)} == {keys[3]}
    state = cluster.nodes[1].replica.peek(keys[3])
    assert state is not None
    assert state.record is not None
    assert (state.record.value, state.record.fences) == (b"first", {"a lock": 7})


# -- Conflicts and faults ----------------------------------------------------------------------------------------------


async def test_two_batches_of_the_same_keys_are_applied_in_order() -> None:
    cluster, keys = await with_prepared_keys()
    first = start_batch(cluster, keys, b"first")
    second = start_batch(cluster, keys, b"second")
    await asyncio.sleep(1.0)
    for index, key in enumerate(keys):
        earlier = first[index]
        later = second[index]
        assert isinstance(earlier, WriteOk)
        assert isinstance(later, WriteOk)
        assert earlier.version < later.version
        assert cluster.values_on_disk(key).count(b"second") >= 2


async def test_batch_with_large_values_is_split_into_rounds() -> None:
    cluster, keys = await with_prepared_keys()
    recorded = record_requests(cluster)
    value = bytes(ROUND_BYTES_MAX // 4)
    puts = [(key, PutChange(value, "")) for key in keys]
    reported = BatchOutcomes()
    node = cluster.nodes[0]
    node.primary.submit(ChangeBatch(puts, 2, node.clock.monotonic_s() + 5.0, reported), range(COUNT))
    await asyncio.sleep(1.0)
    assert all(isinstance(reported[index], WriteOk) for index in range(COUNT))
    rounds_sent = [request for target, request in recorded if target == 1 and isinstance(request, AcceptMany)]
    assert [len(request.accepts) for request in rounds_sent] == [4, 4, 4]


async def test_put_skipped_by_one_replica_does_not_split_the_outcomes_of_the_others() -> None:
    cluster, keys = await with_prepared_keys()
    cluster.nodes[1].replica.states.mark_corrupt(keys[3], "its record is corrupt")
    cluster.network.add_rule(Delivery.DELIVERED, AcceptMany, target=2, reply_delay_s=0.01)
    calls: list[WriteOutcomes] = []
    requests = [WriteRequest(key, b"new", "", Level.STRONG, 2, 5.0) for key in keys]
    commands.begin_group(cluster.nodes[0], requests, 5.0, calls.append)
    await asyncio.sleep(1.0)
    assert sorted(len(outcomes) for outcomes in calls) == [1, COUNT - 1]


async def test_slow_replica_does_not_keep_a_finished_batch_in_memory() -> None:
    """The reply is still awaited, and a stalled disk can leave thousands of batches in this state."""
    cluster, keys = await with_prepared_keys()
    transport = cluster.nodes[0].context.transport
    rounds = []
    send = transport.send

    def hold_back_accepts(node_id: int, request: PeerRequest, on_reply: OnReply) -> None:
        if node_id == 2 and isinstance(request, AcceptMany):
            rounds.append(on_reply.__self__)  # type: ignore[attr-defined]
        else:
            send(node_id, request, on_reply)

    transport.send = hold_back_accepts  # type: ignore[method-assign]
    assert len(await put_batch(cluster, keys, b"new")) == COUNT
    assert [type(found) for found in rounds] == [AcceptRound]
    assert not vars(rounds[0]).keys() & {"request", "writes"}


@pytest.mark.extended
async def test_callback_that_fails_synchronously_does_not_lose_other_outcomes() -> None:
    """Puts without a quorum get their outcome before begin_writes() returns."""
    cluster = await form_cluster(5, replicas=3)
    cluster.network.cut_off(3)
    cluster.network.cut_off(4)
    reported = BatchOutcomes()

    def report(outcomes: WriteOutcomes) -> None:
        reported(outcomes)
        raise RuntimeError("this callback fails")

    requests = [WriteRequest(key, b"new", "", Level.STRONG, 2, 1.0) for key in MANY_KEYS[:20]]
    commands.begin_group(cluster.nodes[0], requests, 1.0, report)
    await asyncio.sleep(2.0)
    assert {type(outcome) for outcome in reported.values()} == {WriteOk, ReplicasUnavailable}
    assert len(reported) == 20


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(15))
async def test_batches_keep_their_guarantees_under_random_faults(seed: int) -> None:
    """The faults are lost messages, stalled disks and small caches.

    Each put must get exactly one outcome by its deadline. A put reported as not applied must never have been sent. No
    key may stay blocked, and no ballot may carry two different writes.
    """
    random = Random(seed)
    cluster = await form_cluster(random.choice([3, 5]), replicas=3)
    nodes = cluster.nodes
    loop = asyncio.get_running_loop()
    network = cluster.network
    written = record_accepted_writes(cluster)
    for node in nodes:
        node.replica.states.cache._bytes_max = random.choice([1, 20_000, 1 << 24])
    batches: list[tuple[list[WriteRequest], BatchOutcomes, float]] = []
    for number in range(60):
        if random.random() < 0.35:
            kinds = random.choice([(), (AcceptMany,), (Accept,), (Prepare,), (ForwardMany,), (Forward,)])
            ends = [random.choice([None, *range(len(nodes))]) for _ in range(2)]
            delivery = random.choice(list(Delivery))
            after_s = random.choice([0.0, 0.01, 0.2])
            network.add_rule(delivery, *kinds, source=ends[0], target=ends[1], reply_delay_s=after_s)
        if random.random() < 0.4:
            network.rules.clear()
        if random.random() < 0.1:
            disk = random.choice(nodes).disk_ready
            disk.clear()
            loop.call_later(random.random(), disk.set)
        timeout_s = random.choice([0.05, 0.5, 2.0])
        needed = random.choice([2, 2, 2, 3])
        reported = BatchOutcomes()
        requests = [
            WriteRequest(
                key,
                random.choice([None, b"%d" % number, b"%d" % number, b"%d" % number * 20_000]),
                "",
                Level.STRONG,
                needed,
                timeout_s,
                random.choice([ALWAYS, ALWAYS, ALWAYS, Condition(ConditionKind.IF_ABSENT)]),
                random.choice([0, 0, 0, 200]),
            )
            for key in random.sample(MANY_KEYS[:60], random.randrange(1, 60))
        ]
        commands.begin_group(random.choice(nodes), requests, timeout_s, reported)
        batches.append((requests, reported, loop.time() + timeout_s))
        await asyncio.sleep(random.choice([0, 0, 0.001, 0.02, 0.1]))
    network.heal()
    for node in nodes:
        node.disk_ready.set()
    await asyncio.sleep(5.0)
    for requests, reported, deadline_s in batches:
        assert len(reported) == len(requests)
        assert reported.last_outcome_s <= deadline_s + DEADLINE_SLACK_S
        for index, outcome in reported.items():
            if (
                isinstance(outcome, Conflict | ReplicasUnavailable | NodeOverloaded)
                and requests[index].value is not None
            ):
                assert (requests[index].key, requests[index].value) not in written
    for node in nodes:
        assert node.primary.queues == {}
        assert node.forward_handler.admission.in_flight == 0
        await disk_contents(node)


def record_accepted_writes(cluster: Cluster) -> set[tuple[bytes, bytes | None]]:
    """Collect the key and value of every accept from now on, and check that no ballot carries two different writes."""
    written = set[tuple[bytes, bytes | None]]()
    write_by_ballot = dict[tuple[bytes, int], tuple[int, bytes | None]]()

    def listen(node: Node) -> None:
        on_request = node.on_request

        def listening(request: PeerRequest, age_ms: int, respond: Respond, token: int) -> None:
            alone = [request] if isinstance(request, Accept) else []
            for accept in request.accepts if isinstance(request, AcceptMany) else alone:
                record = accept.record
                write = record.version, record.value
                assert write_by_ballot.setdefault((accept.key, record.ballot), write) == write, "one ballot, two writes"
                written.add((accept.key, record.value))
            on_request(request, age_ms, respond, token)

        node.on_request = listening  # type: ignore[method-assign]

    for node in cluster.nodes:
        listen(node)
    return written


# -- Batched accepts on a replica --------------------------------------------------------------------------------------


async def disk_contents(node: Node) -> tuple[object, ...]:
    """Return the node's rows, displaced writes and leaf sums, after checking that the stored sums match the rows."""
    directory = node.engine.directory
    sums = await HashTrees(PARTITIONS, {}).rebuild(node.engine)
    assert {leaf: total for leaf, total in directory.leaves.items() if total} == sums
    return directory.states, directory.displaced_writes, sums


@pytest.mark.parametrize("seed", quick_first(3, range(12)))
async def test_replica_decides_batched_accepts_exactly_as_single_accepts(seed: int) -> None:
    """The accepts include repeated keys, weak records that get displaced, and outdated ballots."""
    random = Random(seed)
    cluster = await form_cluster()
    together = cluster.nodes[1]
    alone = cluster.nodes[2]
    keys = MANY_KEYS[: 2 * BULK_KEYS_MIN]
    ballots = [cluster.nodes[0].ballots.next_ballot() for _ in range(200)]
    await put_batch(cluster, keys[:BULK_KEYS_MIN], b"there")
    for key in keys:  # Cache the keys, because replies differ for keys that must be loaded.
        await cluster.send(1, ReadRecord(key, value=False))
        await cluster.send(2, ReadRecord(key, value=False))
    for _ in range(10):
        sent = []
        for _ in range(random.randrange(1, 3 * BULK_KEYS_MIN)):
            ballot = random.choice(ballots) + (random.randrange(3) << 22)
            weak = random.random() < 0.4
            next_ballot = NONE if weak else ballot + (random.randrange(3) << 10)
            sent.append(Accept(random.choice(keys), Record(ballot, ballot, weak, b"%d" % ballot), next_ballot, weak))
        skipped = []
        unpromised = []
        refusals = {}
        for index, accept in enumerate(sent):
            reply = await cluster.send(2, AcceptMany([accept]))  # type: ignore[arg-type]
            assert isinstance(reply, AcceptedMany)
            skipped += [index] * len(reply.skipped)
            unpromised += [index] * len(reply.unpromised)
            refusals |= {index: reply.refusals[0]} if reply.skipped else {}
        assert await cluster.send(1, AcceptMany(sent)) == AcceptedMany(skipped, unpromised, refusals)
        assert await disk_contents(together) == await disk_contents(alone)


async def test_uncommitted_batch_stays_in_a_full_cache() -> None:
    """If the replica reloaded these keys from disk, it would forget what it has just accepted."""
    cluster = await form_cluster()
    node = cluster.nodes[1]
    keys = MANY_KEYS[: 4 * BULK_KEYS_MIN]
    ballots = [cluster.nodes[0].ballots.next_ballot() for _ in range(len(keys) + 1)]
    for key in keys:
        await cluster.send(1, ReadRecord(key, value=False))
    weak = Record(ballots[0], ballots[0], True, b"weak")
    await cluster.send(1, Accept(keys[0], weak, NONE))  # Displacing this record disables the bulk write.
    node.disk_ready.clear()
    node.replica.states.cache._bytes_max = 1
    records = [Record(ballot, ballot, False, b"new") for ballot in ballots[1:]]
    together = AcceptMany([Accept(key, record, NONE) for key, record in zip(keys, records, strict=True)])
    node.on_request(together, 0, lambda *_: None, 0)
    states = [node.replica.peek(key) for key in keys]
    assert [state.record for state in states if state is not None] == records
    node.disk_ready.set()
