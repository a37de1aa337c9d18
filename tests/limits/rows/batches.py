"""Batches, transactions, and weak increments and appends."""

import re
from contextlib import contextmanager
from functools import partial

from kvstore.api.limits import BATCH_BODY_BYTES_MAX, BATCH_BYTES_MAX, OPERATIONS_MAX
from kvstore.cluster.outbox.store import BYTES_MAX, CACHE_BYTES_MAX, OVERHEAD_BYTES
from tests.limits.meter import MIB
from tests.limits.servers import PATIENT, TIMEOUT_S, batch_error, error_of, unique
from tests.limits.table import limit_row
from tests.support.cluster_harness import wait_until

API = "kvstore/api/limits.py"
WEAK = f"consistency=weak&{PATIENT}"


def run(node, meter, route, operations):
    response = node.measure(meter, "POST", f"/v1/{route}?{PATIENT}", {"operations": operations})
    return batch_error(response) if route == "batch" else error_of(response)


def operations_on(route, keys, fields, servers, meter, size):
    """Spread the operations over at most this many keys."""
    prefix = unique()
    return run(servers.node, meter, route, [{"key": f"{prefix}{number % keys}", **fields} for number in range(size)])


def separate_appends(servers, meter, size):
    """Each append of a batch stores a version of its own, so the value's size must stay about the same here."""
    servers.node.ok("PUT", f"/v1/kv/{(key := unique())}", b"v" * 100_000)
    return run(servers.node, meter, "batch", [{"op": "append", "key": key, "value": "v"}] * size)


def comparisons(servers, meter, size):
    body = {"compare": [{"key": f"absent/{number}", "exists": False} for number in range(size)]}
    return error_of(servers.node.measure(meter, "POST", f"/v1/txn?{PATIENT}", body))


def pieces(size):
    return [min(MIB, size - start) for start in range(0, size, MIB)]


def values_sent(route, character, servers, meter, size):
    operations = [{"op": "put", "key": str(key), "value": character * piece} for key, piece in enumerate(pieces(size))]
    with servers.own_node() as node:
        return run(node, meter, route, operations)


def values_returned(route, servers, meter, size):
    for piece in set(pieces(size)):
        servers.node.ok("PUT", f"/v1/kv/bytes/{piece}", b"v" * piece)
    return run(servers.node, meter, route, [{"op": "get", "key": f"bytes/{piece}"} for piece in pieces(size)])


def json_body(servers, meter, size):
    """JSON needs six bytes for each of these characters. Spaces make up the rest of the size."""
    value = b"\\u0001" * (min(size, BATCH_BODY_BYTES_MAX) * BATCH_BYTES_MAX // BATCH_BODY_BYTES_MAX // 16)
    operations = b",".join(b'{"op":"put","key":"%d","value":"%b"}' % (key, value) for key in range(16))
    body = (b'{"operations":[%b]}' % operations).ljust(size)
    with servers.own_node() as node:
        return batch_error(node.measure(meter, "POST", f"/v1/batch?{PATIENT}", body))


def appended_bytes(servers, meter, size):
    with servers.own_node("--value-bytes-max=2MiB") as node:
        node.ok("PUT", "/v1/kv/log", b"v" * (2 * MIB - OPERATIONS_MAX))
        return run(node, meter, "txn", [{"op": "append", "key": "log", "value": "v"}] * (size // (2 * MIB)))


@contextmanager
def node_without_majority(servers):
    with servers.own_node(nodes=3) as node:
        node.cluster.kill("n2", "n3")
        wait_until(lambda: node.send("GET", "/readyz").status == 503, "the node to notice the outage")
        yield node


def outbox(keys, value_bytes, servers, meter, size):
    """Fill the outbox with appends. Beyond the limit, measure the refusal of a whole batch."""
    count = (min(size, BYTES_MAX) - keys * OVERHEAD_BYTES) // (OVERHEAD_BYTES + value_bytes + 30)
    appends = [{"op": "append", "key": f"{number % keys:05}", "value": "v" * value_bytes} for number in range(count)]
    with node_without_majority(servers) as node:
        if size > BYTES_MAX:
            assert node.batch(appends, WEAK) is None
            assert node.batch(appends, WEAK) is not None
            appends = appends[:OPERATIONS_MAX]
        with meter.processes(node.pid):
            return node.batch(appends, WEAK)


def undelivered_writes(node):
    return float(re.findall(rb"(?m)^kvstore_undelivered_writes (.*)", node.ok("GET", "/metrics").body)[0])


def estimates(servers, meter, size):
    """Beyond the limit, the node must forget values instead of growing, so the job reports that growth."""
    with servers.own_node("--cache-bytes-max=1MiB") as node:
        node.load("", count := size // (MIB // 4), MIB // 4)
        with meter.processes(node.pid):
            for number in range(count):
                node.ok("POST", f"/v1/append/{number:07}?{WEAK}", b"v")
            # The deliveries cost the most, and a small job would end before they begin.
            wait_until(lambda: not undelivered_writes(node), "the appends to be delivered", TIMEOUT_S)
    return None if size <= CACHE_BYTES_MAX else f"grew by {meter.memory_bytes / size:.1f} of the values' size"


OPERATIONS = {
    "puts": {"op": "put", "value": "v"},
    "gets": {"op": "get"},
    "deletes": {"op": "delete"},
    "increments": {"op": "incr"},
    "appends": {"op": "append", "value": "v" * 1_000},
}
ROWS = [
    *(
        limit_row(
            f"{API}:OPERATIONS_MAX",
            partial(operations_on, route, keys, fields),
            "^413 .*(Too many operations|more fields)",
            case=f"{route} of {name} on {keys} keys",
            extended=(name, keys) != ("puts", 100),
        )
        for route, keys in (("batch", 1), ("batch", 100), ("batch", OPERATIONS_MAX), ("txn", 1), ("txn", 100))
        for name, fields in OPERATIONS.items()
        if (route, keys, name) != ("batch", 1, "appends")
    ),
    limit_row(f"{API}:OPERATIONS_MAX", separate_appends, "^413 ", case="batch of appends on 1 keys", extended=True),
    limit_row(f"{API}:OPERATIONS_MAX", comparisons, "^413 ", case="comparisons", extended=True),
    *(
        limit_row(
            f"{API}:BATCH_BYTES_MAX",
            job,
            "too-large",
            case=f"{route} {case}",
            beyond=(BATCH_BYTES_MAX + 1, 2 * BATCH_BYTES_MAX),
            refusal_s_max=3,  # The node has to parse the whole body to count its values.
            extended=True,
        )
        for route in ("batch", "txn")
        for case, job in (
            ("request", partial(values_sent, route, "v")),
            ("request of quotes", partial(values_sent, route, '"')),
            ("response", partial(values_returned, route)),
        )
    ),
    limit_row(f"{API}:BATCH_BODY_BYTES_MAX", json_body, "^413 ", beyond=(BATCH_BODY_BYTES_MAX + 1,), extended=True),
    limit_row(
        f"{API}:TRANSACTION_KEYS_MAX", partial(operations_on, "txn", 1_000, OPERATIONS["puts"]), "at most 100 keys"
    ),
    limit_row(
        f"{API}:TRANSACTION_APPENDED_BYTES_MAX", appended_bytes, "would copy", beyond=(1_100 * MIB,), extended=True
    ),
    *(
        limit_row(
            "cluster/outbox/store.py:BYTES_MAX",
            partial(outbox, keys, value_bytes),
            "outbox_full",
            case=f"{keys} keys",
            beyond=(BYTES_MAX + 1,),
            extended=True,
        )
        for keys, value_bytes in ((100, 1_000), (1_000, 4_000))
    ),
    limit_row(
        "cluster/outbox/store.py:CACHE_BYTES_MAX",
        estimates,
        r"^grew by 0\.[0-5] ",
        beyond=(16 * CACHE_BYTES_MAX,),  # The peak also includes the deliveries in progress.
        refusal_s_max=60,
        extended=True,
    ),
]
