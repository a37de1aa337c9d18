"""The puts of a batch that nothing stands in the way of, at their primary and at the replicas."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from kvstore.cluster.coordination.writing.batch import ChangeBatch
from kvstore.cluster.coordination.writing.rounds import ROUND_BYTES_MAX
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
    WriteOutcomes,
    WriteRequest,
)
from kvstore.cluster.protocol.messages import (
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
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.support.in_process_cluster import GRACE_S, MANY_KEYS, PARTITIONS, Cluster, Fate, Node, Told, form_cluster
from tests.support.message_recorder import watch

COUNT = 12


async def prepared() -> tuple[Cluster, list[bytes]]:
    """Three nodes, and keys that node 0 leads and has prepared ballots for."""
    cluster = await form_cluster()
    keys = [key for key in MANY_KEYS if cluster.topology.replicas_of(key)[0] == 0][:COUNT]
    assert all(isinstance(outcome, WriteOk) for outcome in (await put(cluster, keys, b"before")).values())
    return cluster, keys


def begin(
    cluster: Cluster, keys: list[bytes], value: bytes, timeout_s: float = 5.0, condition: Condition = ALWAYS
) -> Told:
    told = Told()
    requests = [WriteRequest(key, value, "", Level.STRONG, 2, timeout_s, condition) for key in keys]
    cluster.nodes[0].begin_writes(requests, timeout_s, told)
    return told


async def put(cluster: Cluster, keys: list[bytes], value: bytes, timeout_s: float = 5.0) -> Told:
    told = begin(cluster, keys, value, timeout_s)
    async with asyncio.timeout(timeout_s + 0.1):
        while len(told) < len(keys):  # noqa: ASYNC110  # virtual time
            await asyncio.sleep(0.01)
    return told


async def test_they_are_one_message_to_each_replica_every_time() -> None:
    """The ballot that was promised with one round serves the next."""
    cluster, keys = await prepared()
    for value in (b"one", b"two"):
        said = watch(cluster)
        outcomes = await put(cluster, keys, value)
        rounds_sent = [(target, len(request.accepts)) for target, request in said if isinstance(request, AcceptMany)]
        assert sorted(rounds_sent) == [(1, COUNT), (2, COUNT)]
        assert not [request for _, request in said if isinstance(request, Prepare | PrepareMany)]
        assert len({outcome.version for outcome in outcomes.values() if isinstance(outcome, WriteOk)}) == COUNT
        assert all(cluster.values_on_disk(key).count(value) >= 2 for key in keys)


# -- new keys: promises first, together ------------------------------------------------------------------------------


async def led_by_node_0() -> tuple[Cluster, list[bytes]]:
    """Three nodes, and keys that nobody has heard of."""
    cluster = await form_cluster()
    return cluster, [key for key in MANY_KEYS if cluster.topology.replicas_of(key)[0] == 0][:COUNT]


async def test_new_keys_take_two_messages_to_each_replica() -> None:
    cluster, keys = await led_by_node_0()
    said = watch(cluster)
    outcomes = await put(cluster, keys, b"first")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes.values())
    sizes = [
        (target, len(request.prepares if isinstance(request, PrepareMany) else request.accepts))
        for target, request in said
        if isinstance(request, PrepareMany | AcceptMany)
    ]
    assert sorted(sizes) == [(1, COUNT)] * 2 + [(2, COUNT)] * 2
    assert not [request for _, request in said if isinstance(request, Prepare | Accept)]
    assert all(cluster.values_on_disk(key).count(b"first") >= 2 for key in keys)


async def test_a_new_key_that_a_batch_names_twice_is_written_twice() -> None:
    cluster, keys = await led_by_node_0()
    outcomes = await put(cluster, [*keys, keys[3]], b"first")
    earlier = outcomes[3]
    later = outcomes[COUNT]
    assert isinstance(earlier, WriteOk)
    assert isinstance(later, WriteOk)
    assert earlier.version < later.version


async def test_a_key_with_fences_goes_its_own_way_and_keeps_them() -> None:
    cluster, keys = await led_by_node_0()
    ballot = cluster.nodes[1].ballots.next_ballot()
    fenced = Record(ballot, ballot, False, b"there", fences={"a lock": 7})
    for node_id in (1, 2):
        await cluster.ask(node_id, Accept(keys[3], fenced, NONE))
    said = watch(cluster)
    outcomes = await put(cluster, keys, b"first")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes.values())
    assert {request.key for _, request in said if isinstance(request, Prepare)} == {keys[3]}
    state = cluster.nodes[1].replica.peek(keys[3])
    assert state is not None
    assert state.record is not None
    assert (state.record.value, state.record.fences) == (b"first", {"a lock": 7})


# -- what gets in the way --------------------------------------------------------------------------------------------


async def test_two_batches_of_the_same_keys_take_turns() -> None:
    cluster, keys = await prepared()
    first = begin(cluster, keys, b"first")
    second = begin(cluster, keys, b"second")
    await asyncio.sleep(1.0)
    for place, key in enumerate(keys):
        earlier = first[place]
        later = second[place]
        assert isinstance(earlier, WriteOk)
        assert isinstance(later, WriteOk)
        assert earlier.version < later.version
        assert cluster.values_on_disk(key).count(b"second") >= 2


async def test_a_round_is_cut_where_its_values_are_large() -> None:
    cluster, keys = await prepared()
    said = watch(cluster)
    value = bytes(ROUND_BYTES_MAX // 4)
    puts = [(key, PutChange(value, "")) for key in keys]
    told = Told()
    node = cluster.nodes[0]
    node.primary.submit(ChangeBatch(puts, 2, node.clock.monotonic_s() + 5.0, told), range(COUNT))
    await asyncio.sleep(1.0)
    assert all(isinstance(told[place], WriteOk) for place in range(COUNT))
    rounds_sent = [request for target, request in said if target == 1 and isinstance(request, AcceptMany)]
    assert [len(together.accepts) for together in rounds_sent] == [4, 4, 4]


async def test_those_that_one_replica_leaves_out_do_not_scatter_the_others() -> None:
    cluster, keys = await prepared()
    cluster.nodes[1].replica.states.mark_corrupt(keys[3], "its record is damaged")
    cluster.network.treat(Fate.DELIVERED, AcceptMany, target=2, answer_after_s=0.01)
    calls: list[WriteOutcomes] = []
    requests = [WriteRequest(key, b"new", "", Level.STRONG, 2, 5.0) for key in keys]
    cluster.nodes[0].begin_writes(requests, 5.0, calls.append)
    await asyncio.sleep(1.0)
    assert sorted(len(outcomes) for outcomes in calls) == [1, COUNT - 1]


async def test_a_slow_replica_holds_on_to_nothing_of_a_batch_that_has_ended() -> None:
    """Its answer is waited for all the same; with a disk that hangs that may be thousands of batches."""
    cluster, keys = await prepared()
    transport = cluster.nodes[0].context.transport
    rounds = []
    send = transport.send

    def keep(node_id: int, request: PeerRequest, on_answer: OnReply) -> None:
        if node_id == 2 and isinstance(request, AcceptMany):
            rounds.append(on_answer.__self__)  # type: ignore[attr-defined]
        else:
            send(node_id, request, on_answer)

    transport.send = keep  # type: ignore[method-assign]
    assert len(await put(cluster, keys, b"new")) == COUNT
    assert [type(found) for found in rounds] == [AcceptRound]
    assert not vars(rounds[0]).keys() & {"request", "writes"}


async def test_a_callback_that_fails_at_once_keeps_nobody_from_hearing() -> None:
    """Where too few replicas are there, that is told before begin_writes() returns."""
    cluster = await form_cluster(5, replicas=3)
    cluster.network.cut_off(3)
    cluster.network.cut_off(4)
    told = Told()

    def tell(outcomes: WriteOutcomes) -> None:
        told(outcomes)
        raise RuntimeError("this callback fails")

    requests = [WriteRequest(key, b"new", "", Level.STRONG, 2, 1.0) for key in MANY_KEYS[:20]]
    cluster.nodes[0].begin_writes(requests, 1.0, tell)
    await asyncio.sleep(2.0)
    assert {type(outcome) for outcome in told.values()} == {WriteOk, ReplicasUnavailable}
    assert len(told) == 20


@pytest.mark.parametrize("seed", range(15))
async def test_batches_in_trouble(seed: int) -> None:
    """Messages and answers are lost, disks hang, little fits into memory: each put is told once and in time, what is
    called not applied was never sent, no key stays taken, and no ballot of a key bears two writes."""
    random = Random(seed)
    cluster = await form_cluster(random.choice([3, 5]), replicas=3)
    nodes = cluster.nodes
    loop = asyncio.get_running_loop()
    network = cluster.network
    written = overhear_writes(cluster)
    for node in nodes:
        node.replica.states.cache._bytes_max = random.choice([1, 20_000, 1 << 24])
    batches: list[tuple[list[WriteRequest], Told, float]] = []
    for number in range(60):
        if random.random() < 0.35:
            kinds = random.choice([(), (AcceptMany,), (Accept,), (Prepare,), (ForwardMany,), (Forward,)])
            ends = [random.choice([None, *range(len(nodes))]) for _ in range(2)]
            fate = random.choice(list(Fate))
            after_s = random.choice([0.0, 0.01, 0.2])
            network.treat(fate, *kinds, source=ends[0], target=ends[1], answer_after_s=after_s)
        if random.random() < 0.4:
            network.rules.clear()
        if random.random() < 0.1:
            disk = random.choice(nodes).disk
            disk.clear()
            loop.call_later(random.random(), disk.set)
        timeout_s = random.choice([0.05, 0.5, 2.0])
        needed = random.choice([2, 2, 2, 3])
        told = Told()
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
        random.choice(nodes).begin_writes(requests, timeout_s, told)
        batches.append((requests, told, loop.time() + timeout_s))
        await asyncio.sleep(random.choice([0, 0, 0.001, 0.02, 0.1]))
    network.heal()
    for node in nodes:
        node.disk.set()
    await asyncio.sleep(5.0)
    for requests, told, deadline_s in batches:
        assert len(told) == len(requests)
        assert told.last_s <= deadline_s + GRACE_S
        for place, outcome in told.items():
            if (
                isinstance(outcome, Conflict | ReplicasUnavailable | NodeOverloaded)
                and requests[place].value is not None
            ):
                assert (requests[place].key, requests[place].value) not in written
    for node in nodes:
        assert node.primary.queues == {}
        assert node.forward_handler.admission.in_flight == 0
        await on_disk(node)


def overhear_writes(cluster: Cluster) -> set[tuple[bytes, bytes | None]]:
    """What any replica is asked to take from now on. One ballot must not bear two writes."""
    written = set[tuple[bytes, bytes | None]]()
    borne = dict[tuple[bytes, int], tuple[int, bytes | None]]()

    def listen(node: Node) -> None:
        on_request = node.on_request

        def listening(request: PeerRequest, age_ms: int, respond: Respond, token: int) -> None:
            alone = [request] if isinstance(request, Accept) else []
            for accept in request.accepts if isinstance(request, AcceptMany) else alone:
                record = accept.record
                write = record.version, record.value
                assert borne.setdefault((accept.key, record.ballot), write) == write, "one ballot, two writes"
                written.add((accept.key, record.value))
            on_request(request, age_ms, respond, token)

        node.on_request = listening  # type: ignore[method-assign]

    for node in cluster.nodes:
        listen(node)
    return written


# -- what a replica makes of many accepts at once ------------------------------------------------------------------


async def on_disk(node: Node) -> tuple[object, ...]:
    """All that it has written; the sums beside its rows are those that the rows have."""
    folder = node.engine.directory
    sums = await HashTrees(PARTITIONS, {}).rebuild(node.engine)
    assert {leaf: total for leaf, total in folder.leaves.items() if total} == sums
    return folder.states, folder.displaced_writes, sums


@pytest.mark.parametrize("seed", range(12))
async def test_many_at_once_are_decided_as_one_after_the_other(seed: int) -> None:
    """Of keys that stand in it twice, of weak records that are pushed out, of ballots that come too late."""
    random = Random(seed)
    cluster = await form_cluster()
    together = cluster.nodes[1]
    alone = cluster.nodes[2]
    keys = MANY_KEYS[: 2 * BULK_KEYS_MIN]
    ballots = [cluster.nodes[0].ballots.next_ballot() for _ in range(200)]
    await put(cluster, keys[:BULK_KEYS_MIN], b"there")
    for key in keys:  # in memory from here on: what has to be loaded is answered otherwise
        await cluster.ask(1, ReadRecord(key, value=False))
        await cluster.ask(2, ReadRecord(key, value=False))
    for _ in range(10):
        sent = []
        for _ in range(random.randrange(1, 3 * BULK_KEYS_MIN)):
            ballot = random.choice(ballots) + (random.randrange(3) << 22)
            weak = random.random() < 0.4
            next_ballot = NONE if weak else ballot + (random.randrange(3) << 10)
            sent.append(Accept(random.choice(keys), Record(ballot, ballot, weak, b"%d" % ballot), next_ballot, weak))
        left = []
        unpromised = []
        for place, accept in enumerate(sent):
            reply = await cluster.ask(2, AcceptMany([accept]))  # type: ignore[arg-type]
            assert isinstance(reply, AcceptedMany)
            left += [place] * len(reply.skipped)
            unpromised += [place] * len(reply.unpromised)
        assert await cluster.ask(1, AcceptMany(sent)) == AcceptedMany(left, unpromised)  # type: ignore[arg-type]
        assert await on_disk(together) == await on_disk(alone)


async def test_what_is_not_on_disk_yet_stays_in_memory() -> None:
    """However little room there is: read from disk, it would have forgotten what it has just promised."""
    cluster = await form_cluster()
    node = cluster.nodes[1]
    keys = MANY_KEYS[: 4 * BULK_KEYS_MIN]
    ballots = [cluster.nodes[0].ballots.next_ballot() for _ in range(len(keys) + 1)]
    for key in keys:
        await cluster.ask(1, ReadRecord(key, value=False))
    weak = Record(ballots[0], ballots[0], True, b"weak")
    await cluster.ask(1, Accept(keys[0], weak, NONE))  # will be pushed out, so all are written one by one
    node.disk.clear()
    node.replica.states.cache._bytes_max = 1
    records = [Record(ballot, ballot, False, b"new") for ballot in ballots[1:]]
    together = AcceptMany([Accept(key, record, NONE) for key, record in zip(keys, records, strict=True)])
    node.on_request(together, 0, lambda *_: None, 0)
    states = [node.replica.peek(key) for key in keys]
    assert [state.record for state in states if state is not None] == records
    node.disk.set()
