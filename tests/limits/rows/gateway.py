"""The Consul gateway."""

from contextlib import ExitStack

from kvstore.tools.consul.http.server import REQUESTS_MAX
from kvstore.tools.consul.store.reader import ENTRY_OVERHEAD_BYTES
from kvstore.tools.consul.store.sessions import LOCK_DELAY_S_MAX
from tests.limits.meter import MIB
from tests.limits.servers import error_of, one_request, read_response, running_gateway, unique
from tests.limits.table import limit_row
from tests.support.cluster_harness import wait_until

HTTP = "kvstore/tools/consul/http"
STORE = "kvstore/tools/consul/store"


def transaction(size):
    return "PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": f"txn/{number}"}} for number in range(size)]


def listing(servers, meter, size):
    with servers.own_node() as node, running_gateway(node) as gateway:
        node.load("k", size // (ENTRY_OVERHEAD_BYTES + len("k0000000") + 8_000), 8_000)
        return error_of(gateway.measure(meter, "GET", "/v1/kv/k?recurse"))


def requests_in_progress(servers, meter, size):
    """Each request stays in progress until the last byte of its body is sent."""
    gateway = servers.gateway
    with ExitStack() as stack, meter.processes(gateway.pid):
        requests = (gateway.encode("PUT", f"/v1/kv/busy/{number}", b"v") for number in range(min(size, REQUESTS_MAX)))
        connections = [stack.enter_context(gateway.open(request[:-1])) for request in requests]
        if size > REQUESTS_MAX:
            wait_until(lambda: gateway.send("GET", "/v1/agent/self").status != 200, "a refusal")
            return error_of(gateway.send("GET", "/v1/agent/self"))
        for connection in connections:
            connection.sendall(b"v")
        return next(filter(None, map(error_of, map(read_response, connections))), None)


def blocking_query(servers, meter, wait_s):
    gateway, path = servers.gateway, f"/v1/kv/{unique()}"
    with meter.processes(gateway.pid), gateway.open(gateway.encode("GET", f"{path}?index=1&wait={wait_s}s")) as query:
        gateway.ok("PUT", path, b"value")
        return error_of(read_response(query))


def lock_delay(servers, meter, delay_s):
    """End a session that holds a key, and read for how long the store keeps its lock-delay."""
    gateway, node = servers.gateway, servers.node
    with meter.processes(gateway.pid):
        session = gateway.ok("PUT", "/v1/session/create", {"LockDelay": f"{delay_s}s"}).json()["ID"]
        assert gateway.ok("PUT", f"/v1/kv/{unique()}?acquire={session}").json()
        gateway.ok("PUT", f"/v1/session/destroy/{session}")
    with node.client() as client:
        [key] = [entry.key for entry in client.list("") if entry.key.endswith(f"session-delays/{session}")]
        stored_s = client.get(key).json(float)
    return None if stored_s >= delay_s else f"capped at {stored_s:g} s"


ROWS = [
    limit_row(
        f"{HTTP}/parsing.py:BODY_BYTES_MAX",
        one_request(lambda n: ("PUT", "/v1/kv/large", b"v" * n), "gateway"),
        "^413 .*too large",
    ),
    limit_row(
        f"{HTTP}/kv_routes.py:TXN_OPERATIONS_MAX", one_request(transaction, "gateway"), "^413 .*too many operations"
    ),
    limit_row(
        f"{STORE}/reader.py:LISTING_BYTES_MAX",
        listing,
        "^413 .*too large",
        beyond=(256 * MIB,),
        memory_bytes_max=1024 * MIB,
        refusal_s_max=10,
        refusal_bytes_max=320 * MIB,  # The gateway's client first collects a snapshot listing of up to 256 MiB.
        extended=True,
    ),
    limit_row(
        f"{HTTP}/server.py:REQUESTS_MAX",
        requests_in_progress,
        "^429 ",
        beyond=(REQUESTS_MAX + 1,),
        refusal_s_max=5,
        alone=True,
        extended=True,
    ),
    # Like Consul, the gateway shortens a longer wait instead of refusing it.
    limit_row(f"{HTTP}/queries.py:WAIT_S_MAX", blocking_query, None),
    limit_row(
        f"{HTTP}/session_routes.py:TTL_S_MAX",
        one_request(lambda n: ("PUT", "/v1/session/create", {"TTL": f"{n}s"}), "gateway"),
        "Invalid Session TTL",
    ),
    limit_row(
        f"{STORE}/sessions.py:LOCK_DELAY_S_MAX", lock_delay, f"^capped at {LOCK_DELAY_S_MAX:g} s$", extended=True
    ),
]
