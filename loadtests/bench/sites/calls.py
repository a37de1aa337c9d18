"""The measured calls. Unlike those of loadtests/bench/client.py, they take a key, so each site can use its own keys."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import kvstore
from loadtests.bench.client import CALLS, LOCK_TTL_S, VALUE, require

Calls = Mapping[str, Callable[[str], Awaitable[object]]]
"""A client's calls by their titles. They are measured in this order, and a call finds the keys of the earlier ones."""

PUT_NEW = "put of a new key"
PUT = "put again"
WEAK_GET = "weak get"
WEAK_PUT_NEW = "weak put of a new key"
WEAK_PUT = "weak put after a strong put"
EVENTUAL_PUT = "eventual put after a strong put"
WEAK_INCR = "weak increment"
REPEATED = frozenset({PUT, CALLS["cas"], CALLS["txn"], CALLS["lock"]})
"""These calls are measured on their second use of a key or lock, which is the usual case in an application."""
SECOND_KEY = "-second"
"""The suffix of a transaction's second key. The eventual put uses that key, because the weak put uses the first."""
COUNTER_KEY = "-counter"
BOUNDED_GET = "bounded get"
"""round_trips.py leaves this call out, because its time depends on how often the key is read."""
BOUND_S = 1.0


def kvstore_calls(client: kvstore.AsyncClient) -> Calls:
    async def compare_and_set(key: str) -> None:
        await client.put(key, VALUE, if_match=await client.get(key))

    async def lock(key: str) -> None:
        async with client.lock(key, ttl=LOCK_TTL_S):
            pass

    return {
        PUT_NEW: lambda key: client.put(key, VALUE),
        PUT: lambda key: client.put(key, VALUE),
        CALLS["get"]: client.get,
        CALLS["cas"]: compare_and_set,
        CALLS["txn"]: lambda key: client.txn([kvstore.Put(key, VALUE), kvstore.Put(key + SECOND_KEY, VALUE)]),
        CALLS["lock"]: lock,
        WEAK_GET: lambda key: client.get(key, consistency="weak"),
        WEAK_PUT_NEW: lambda key: client.put(f"{key}-new", VALUE, consistency="weak"),
        WEAK_PUT: lambda key: client.put(key, VALUE, consistency="weak"),
        EVENTUAL_PUT: lambda key: client.put(key + SECOND_KEY, VALUE, consistency="eventual"),
        WEAK_INCR: lambda key: client.incr(key + COUNTER_KEY, consistency="weak"),
        BOUNDED_GET: lambda key: client.get(key, max_staleness=BOUND_S),
    }


def etcd_calls(client: Any, lease: Any) -> Calls:
    """Return the calls of an aetcd client. A lock is etcd's cheapest one: a key under a lease that the caller keeps."""
    steps = client.transactions

    async def compare_and_set(key: str) -> None:
        name = key.encode()
        is_unchanged = steps.mod(name) == (await client.get(name)).mod_revision
        await client.transaction([is_unchanged], [steps.put(name, VALUE)], [])

    async def transaction(key: str) -> None:
        await client.transaction([], [steps.put(name.encode(), VALUE) for name in (key, key + SECOND_KEY)], [])

    async def lock(key: str) -> None:
        name = f"lock/{key}".encode()
        is_taken, _ = await client.transaction([steps.create(name) == 0], [steps.put(name, b"", lease)], [])
        require(is_taken, "a free lock was refused by etcd")
        await client.delete(name)

    return {
        PUT_NEW: lambda key: client.put(key.encode(), VALUE),
        PUT: lambda key: client.put(key.encode(), VALUE),
        CALLS["get"]: lambda key: client.get(key.encode()),
        CALLS["cas"]: compare_and_set,
        CALLS["txn"]: transaction,
        CALLS["lock"]: lock,
    }
