"""Locks and votes."""

from contextlib import ExitStack

from kvstore.cluster.locks.manager import LISTED_WAITERS_MAX
from kvstore.cluster.model.locks.state import PERMITS_MAX
from kvstore.cluster.model.requests import FENCES_MAX
from kvstore.server.http.admission.overload import WAITERS_MAX
from tests.limits.servers import PATIENT, error_of, kept, one_request, unique
from tests.limits.table import limit_row
from tests.support.cluster_harness import wait_until

STATE = "cluster/model/locks/state.py"
WAITERS_AT_ONCE = 100


def acquire(name=None, **fields):
    return "POST", f"/v1/locks/{name or unique()}?{PATIENT}", {"owner": "owner", "ttl": "1h", **fields}


def semaphore(servers, meter, size):
    """Take all permits. Beyond the limit, the first request is refused."""
    request = acquire(permits=size)
    return servers.node.fill(
        meter, min(size, PERMITS_MAX), PERMITS_MAX, lambda _: error_of(servers.node.send(*request))
    )


def fences(servers, meter, size):
    node, path = servers.node, f"/v1/kv/{unique()}?{PATIENT}"

    def write_under_new_lock(_):
        fence = node.ok(*acquire(name := unique())).json()["fence"]
        return error_of(node.send("PUT", path, b"", {"KV-Fence": f"{name}={fence}"}))

    return node.fill(meter, size, FENCES_MAX, write_under_new_lock)


def queue_up(node, stack, name, count):
    """Hold a lock, and let clients wait for it."""
    node.ok(*acquire(name))
    for number in range(1, count + 1):
        stack.enter_context(node.open(node.encode(*acquire(name, owner=f"owner-{number}", wait="600s"))))
        if number % WAITERS_AT_ONCE == 0 or number == count:
            wait_until(lambda count=number: status(node, name)["waiters"] == count, "the clients to wait")


def status(node, name):
    return node.ok("GET", f"/v1/locks/{name}?{PATIENT}").json()


def waiters(servers, meter, size):
    """Let the clients arrive and leave."""
    with servers.own_node() as node, ExitStack() as stack:
        if size > WAITERS_MAX:
            queue_up(node, stack, "lock", WAITERS_MAX)
            return error_of(node.measure(meter, *acquire("lock", wait="600s")))
        with meter.processes(node.pid):
            queue_up(node, stack, "lock", size)
            stack.close()
            wait_until(lambda: not status(node, "lock")["waiters"], "the clients to leave")
    return None


def listed_waiters(servers, meter, size):
    with ExitStack() as stack:
        queue_up(servers.node, stack, name := unique(), size)
        return kept(
            len(
                servers.node.measure(meter, "GET", f"/v1/locks?prefix={name}&details=true").json()["locks"][0][
                    "waiting"
                ]
            ),
            size,
        )


ROWS = [
    limit_row(f"{STATE}:NAME_BYTES_MAX", one_request(lambda n: acquire(unique().ljust(n, "n"))), "Invalid name"),
    limit_row(f"{STATE}:OWNER_BYTES_MAX", one_request(lambda n: acquire(owner="o" * n)), "Invalid owner"),
    limit_row(
        f"{STATE}:TTL_S_MIN",
        one_request(lambda n: acquire(ttl=f"{n}ms")),
        "Invalid ttl",
        scale=1000,
        is_minimum=True,
        extended=True,
    ),
    limit_row(f"{STATE}:TTL_S_MAX", one_request(lambda n: acquire(ttl=f"{n}s")), "Invalid ttl"),
    limit_row(f"{STATE}:WAIT_S_MAX", one_request(lambda n: acquire(wait=f"{n}s")), "Invalid wait"),
    limit_row(f"{STATE}:PERMITS_MAX", semaphore, "Invalid permits", extended=True),
    limit_row("cluster/model/requests.py:FENCES_MAX", fences, "Too many locks for one key", extended=True),
    limit_row(
        "kvstore/server/http/admission/overload.py:WAITERS_MAX",
        waiters,
        "^503 .*overloaded",
        beyond=(WAITERS_MAX + 1,),
        extended=True,
    ),
    limit_row(
        "cluster/locks/manager.py:LISTED_WAITERS_MAX", listed_waiters, f"^kept {LISTED_WAITERS_MAX}$", extended=True
    ),
    limit_row(
        "cluster/model/locks/vote.py:VALUE_BYTES_MAX",
        one_request(lambda n: ("POST", f"/v1/votes/{unique()}", {"candidate": "c", "value": "v" * (n - len('""'))})),
        "^413 ",
    ),
]
