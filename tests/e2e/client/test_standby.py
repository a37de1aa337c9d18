"""A standby that waits for a lock survives restarts of real nodes, and keeps its position in the queue."""

import asyncio

import kvstore
from kvstore.process.redaction import redact_key
from tests.support.cluster_harness import clean_environment, kvstore_command
from tests.support.http_client import Client
from tests.support.lock_waiters import until


async def wait_for_waiters(client, count):
    async def are_queued():
        try:
            return (await client.lock_info("job")).waiters == count
        except kvstore.KvstoreError:
            return False

    await until(are_queued, f"{count} waiters")


async def test_standbys_keep_their_order_through_an_outage_longer_than_their_timeout(cluster3, caplog):
    elected = []

    async def campaign(name, node):
        async with (
            kvstore.connect_async(cluster3.url(node), timeout=1) as standby,
            standby.election("job", candidate=name),
        ):
            elected.append(name)

    async def has_noticed():
        return f"still waiting for the lock {redact_key('job')}" in caplog.text

    async with kvstore.connect_async(cluster3.endpoints, timeout=30) as client, asyncio.TaskGroup() as tasks:
        async with client.lock("job", ttl=600):
            tasks.create_task(campaign("first", "n1"))
            await wait_for_waiters(client, 1)
            arguments = ("lock", "run", "job", "--wait=forever", f"--endpoints={cluster3.url('n3')}", "--", "true")
            command = await asyncio.create_subprocess_exec(*kvstore_command(*arguments), env=clean_environment())
            try:
                await wait_for_waiters(client, 2)
                await asyncio.to_thread(cluster3.terminate, "n1")
                cluster3.kill("n2")
                await until(has_noticed, "the standby to log that no node is reachable")
                cluster3.spawn("n1")
                cluster3.spawn("n2")
                await asyncio.to_thread(cluster3.wait_ready)

                async def is_in_order():
                    http = Client(cluster3.http_address("n3"))
                    try:
                        locks = http.call("GET", "/v1/locks?details=true").json().get("locks", [])
                    finally:
                        http.close()
                    return [[waiter["node"] for waiter in lock["waiting"]] for lock in locks] == [["n1", "n3"]]

                await until(is_in_order, "the first standby to be back at the head of the queue")
            except BaseException:
                command.kill()
                await command.wait()
                raise
        assert await asyncio.wait_for(command.wait(), 60) == 0
    assert elected == ["first"]
