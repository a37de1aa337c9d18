"""Tests races that real processes hit only by chance. Each test puts the competing write exactly into the gap."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest
from aiohttp.test_utils import make_mocked_request

import kvstore
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.http.queries import Queries, Query, Result
from kvstore.tools.consul.http.watches import Scope, Watches
from kvstore.tools.consul.store import write_queue
from kvstore.tools.consul.store.operations import Operation
from kvstore.tools.consul.store.quorum import Quorum
from kvstore.tools.consul.store.reader import Reader
from kvstore.tools.consul.store.sessions import Session, Sessions
from kvstore.tools.consul.store.state_keys import StateKeys
from kvstore.tools.consul.store.writer import Writer

KEYS = StateKeys("_consul/")
SESSION = Session(KEYS.new_session_id(), "", "node", "release", 0, "", 0, 1)
OTHER_SESSION = Session(KEYS.new_session_id(), "", "node", "release", 0, "", 0, 1)


class ClientWithHook:
    """A real client that lets a test act before a transaction."""

    def __init__(self, client):
        self._client = client
        self.before_txn = lambda: asyncio.sleep(0)

    def __getattr__(self, name):
        return getattr(self._client, name)

    async def txn(self, *arguments):
        await self.before_txn()
        return await self._client.txn(*arguments)


@pytest.fixture
async def client(tmp_path):
    async with kvstore.connect_async(f"file:{tmp_path}/store.db", timeout=60) as opened:
        yield opened


def new_gateway(client):
    """Return the parts of a gateway that work on the store."""
    client = ClientWithHook(client)
    sessions = Sessions(client, KEYS, 0)
    writer = Writer(client, KEYS, sessions)
    reader = Reader(client, KEYS, sessions, writer)
    return SimpleNamespace(client=client, sessions=sessions, writer=writer, reader=reader)


@pytest.mark.parametrize("rival", ["end of the session", "lock-delay", "other holder"])
async def test_an_acquire_fails_if_it_becomes_invalid_just_before_its_commit(client, rival):
    gateway = new_gateway(client)
    for session in (SESSION, OTHER_SESSION):
        await gateway.sessions.create(session)
    gateway.client.before_txn = {
        "end of the session": lambda: client.delete(KEYS.session(SESSION.id)),
        "lock-delay": lambda: client.put(KEYS.lock_delay("lock"), "lock"),
        "other holder": lambda: new_gateway(client).writer.run([Operation("lock", "lock", session=OTHER_SESSION.id)]),
    }[rival]
    assert (await gateway.writer.run([Operation("lock", "lock", b"mine", session=SESSION.id)])).failures
    assert await client.count(f"{KEYS.held}{SESSION.id}/") == 0


async def test_transactions_that_check_one_key_run_together_and_let_its_writer_in(client):
    gateway = new_gateway(client)
    await gateway.sessions.create(SESSION)
    await gateway.writer.run([Operation("lock", "lock", session=SESSION.id)])
    check = Operation("check-session", "lock", session=SESSION.id)
    all_are_committing = asyncio.Barrier(3)

    async def meet():
        await all_are_committing.wait()
        gateway.client.before_txn = lambda: asyncio.sleep(0)

    gateway.client.before_txn = meet
    guarded = [[check, Operation("set", f"data/{number}")] for number in range(4)]
    requests = [*guarded[:3], [Operation("unlock", "lock", session=SESSION.id)], guarded[3]]
    async with asyncio.timeout(90):
        drafts = await asyncio.gather(*map(gateway.writer.run, requests))
    assert [bool(draft.failures) for draft in drafts] == [False, False, False, False, True]


async def test_a_transaction_never_fails_on_a_state_that_did_not_exist(client):
    gateway = new_gateway(client)
    await client.put("z", "")

    async def read_during_a_move(keys):
        gateway.client.get_many = client.get_many
        before = await client.get_many({*keys} - {"a"})
        await client.txn([kvstore.Delete("z"), kvstore.Put("a", "")])
        return before | await client.get_many({*keys} & {"a"})

    gateway.client.get_many = read_during_a_move
    checks = [Operation("check-not-exists", key) for key in "az"]
    assert [*(await gateway.writer.run([*checks, Operation("set", "b")])).failures] == [0]


async def test_a_late_release_of_an_ended_session_does_not_remove_the_next_holder(client):
    gateway, other = new_gateway(client), new_gateway(client)
    for session in (SESSION, OTHER_SESSION):
        await gateway.sessions.create(session)
    await gateway.writer.run([Operation("lock", "lock", session=SESSION.id)])
    await gateway.sessions.destroy(SESSION.id)
    gateway.client.before_txn = lambda: other.writer.run([Operation("lock", "lock", session=OTHER_SESSION.id)])
    await gateway.writer.release_ended(["lock"])
    assert (await other.reader.get("lock", "strong")).session == OTHER_SESSION.id


async def test_queued_writes_fail_together_during_an_outage(client, monkeypatch):
    monkeypatch.setattr(write_queue, "OUTAGE_QUEUE_S", -1)
    gateway = new_gateway(client)

    async def fail():
        await asyncio.sleep(0)
        raise kvstore.QuorumUnavailable("no majority")

    gateway.client.before_txn = fail
    writes = [gateway.writer.run([Operation("set", "a"), Operation("set", "b")]) for _ in range(3)]
    errors = await asyncio.gather(*writes, return_exceptions=True)
    assert [type(error) for error in errors] == [kvstore.QuorumUnavailable, GatewayError, GatewayError]


async def test_requests_share_a_read_only_if_it_starts_after_they_arrive(client):
    queries = Queries(Quorum(client, KEYS), Watches(client, KEYS, 1))
    has_started, may_finish, numbers = asyncio.Event(), asyncio.Event(), itertools.count(1)

    async def read(_):
        number = next(numbers)
        has_started.set()
        await may_finish.wait()
        return Result(number)

    def send():
        request = make_mocked_request("GET", "/v1/kv/a")
        return asyncio.ensure_future(queries.respond(request, Query(Scope("a", False), "json", read)))

    requests = [send()]
    await has_started.wait()
    requests += [send(), send()]
    await asyncio.sleep(0)
    may_finish.set()
    assert [response.headers["X-Consul-Index"] for response in await asyncio.gather(*requests)] == ["1", "2", "2"]


@pytest.mark.parametrize(("changed_read", "has_other_waiter"), [(1, False), (1, True), (2, False)])
async def test_a_blocking_query_notices_a_write_that_happens_during_one_of_its_reads(
    client, changed_read, has_other_waiter
):
    """The first read comes before the watch is open, and the second one after."""
    watches = Watches(client, KEYS, 1)
    reads = itertools.count(1)

    async def read(_):
        result = Result(2 if await client.exists("a") else 1)
        if next(reads) == changed_read:
            reported = watches.next_change(Scope("a", False))
            await client.put("a", "")
            if has_other_waiter:  # Another request opens the watch before this read ends.
                with watches.subscribe(Scope("a", False)) as watch:
                    await watch.opened.wait()
            if reported:
                await reported.wait()
        return result

    request = make_mocked_request("GET", "/v1/kv/a?index=1&wait=10m")
    async with asyncio.timeout(90):
        response = await Queries(Quorum(client, KEYS), watches).respond(request, Query(Scope("a", False), "json", read))
    watches.stop()
    assert response.headers["X-Consul-Index"] == "2"


async def test_stale_reads_skip_the_strong_read_until_the_majority_is_back(client):
    quorum = Quorum(client, KEYS)
    queries = Queries(quorum, Watches(client, KEYS, 1))
    levels = []

    async def read(consistency):
        levels.append(consistency)
        if consistency == "strong":
            raise kvstore.QuorumUnavailable("no majority")
        return Result(2)

    for _ in range(2):
        await queries.respond(make_mocked_request("GET", "/v1/kv/a?stale"), Query(Scope("a", False), "json", read))
    assert levels == ["strong", "weak", "weak"]
    following = asyncio.ensure_future(quorum.follow())
    async with asyncio.timeout(90):
        while quorum.is_lost:  # noqa: ASYNC110 - the end of an outage has no event
            await asyncio.sleep(0.01)
    following.cancel()
