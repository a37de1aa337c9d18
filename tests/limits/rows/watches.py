"""Watches, mirrors and election observers."""

import re
import resource
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace

import kvstore
from kvstore.client.locks.observer import UNREAD_MAX
from kvstore.client.mirrors import contents
from kvstore.cluster.watching import prefix_cache
from kvstore.server.http.file_limits import FILES_KEPT_FREE
from kvstore.server.http.handlers.streams.event_stream import WATCHERS_MAX
from kvstore.server.http.server import WATCHERS_SHARE
from tests.limits.meter import MIB
from tests.limits.servers import PATIENT, kept, unique
from tests.limits.table import limit_row
from tests.support.cluster_harness import wait_until

STREAMS = "kvstore/server/http/handlers/streams"
WATCHES_POSSIBLE = min(
    WATCHERS_MAX, int(WATCHERS_SHARE * (resource.getrlimit(resource.RLIMIT_NOFILE)[1] - FILES_KEPT_FREE))
)
"""The limit on open files can lower the limit on watches."""
WATCHES_AT_ONCE = 100
"""Open watches cost heartbeats for as long as the job runs, so it must not wait for each response in turn."""
WATCHES_PER_ADDRESS = 5_000
"""Linux needs milliseconds to find a free port once an address uses half of its 28,232 ephemeral ports. The node would
spend that time on heartbeats, which would count as the cost of opening the watches.
"""
VALUE_BYTES = 64 << 10


def watches(servers, meter, size):
    """Open the watches, and send an event to all of them."""
    with servers.own_node() as node, ExitStack() as stack:
        request, streams, unconfirmed = node.encode("GET", f"/v1/watch?prefix=k&{PATIENT}"), [], []

        def watch(number):
            streams.append(stack.enter_context(node.open(request, f"127.0.0.{1 + number // WATCHES_PER_ADDRESS}")))
            unconfirmed.append(streams[-1])
            if len(unconfirmed) < WATCHES_AT_ONCE and len(streams) < min(size, WATCHES_POSSIBLE):
                return None
            starts = [stream.recv(4096).decode() for stream in unconfirmed]
            unconfirmed.clear()
            return next((start for start in starts if not start.startswith("HTTP/1.1 200")), None)

        if error := node.fill(meter, size, WATCHES_POSSIBLE, watch):
            return error
        with meter.processes(node.pid):
            node.ok("PUT", f"/v1/kv/key?{PATIENT}")
            for stream in streams:
                read_events(stream, 1)
    return None


def read_events(stream, count):
    """Read this many events of a watch. Return the last event id, and the notice if the watch is reset instead."""
    event_id = ""
    with stream.makefile("rb") as lines:
        while line := lines.readline():
            event_id = line[4:].strip().decode() if line.startswith(b"id: ") else event_id
            if line.startswith(b"event: reset"):
                return event_id, (line + lines.readline()).decode()
            count -= b'"kind":"put"' in line
            if not count and not line.strip():
                return event_id, None
    raise AssertionError("the watch has ended")


def open_watch(node, query):
    stream = node.open(node.encode("GET", f"/v1/watch?{query}&{PATIENT}"))
    assert stream.recv(12) == b"HTTP/1.1 200"
    return stream


def missed_keys(servers, meter, size):
    with servers.own_node() as node:
        with open_watch(node, "prefix=k") as stream:
            node.ok("PUT", "/v1/kv/k")
            event_id, _ = read_events(stream, 1)
        node.load("k", size)
        with meter.processes(node.pid), open_watch(node, f"prefix=k&after={event_id}") as stream:
            return read_events(stream, size)[1]


def unread_events(servers, meter, size):
    """Write without reading. Base64 makes an event larger than its value, and sockets buffer some megabytes."""
    count = max(1, size // (VALUE_BYTES * 4 // 3 + 500))
    with servers.own_node() as node, open_watch(node, "prefix=k&values=true") as stream, meter.processes(node.pid):
        node.load("k", count, VALUE_BYTES)
        if size > MIB:
            wait_until(lambda: re.search(rb"watch_resets_total [1-9]", node.ok("GET", "/metrics").body), "the reset")
        return read_events(stream, count)[1]


def burst_of_events(servers, meter, size):
    """Read the events of large batches while they are written. Beyond the limit, do not read."""
    if size > 32 * MIB:
        return unread_events(servers, meter, size)
    count = size // (VALUE_BYTES * 4 // 3 + 500)
    with servers.own_node() as node, open_watch(node, "prefix=k&values=true") as stream, meter.processes(node.pid):
        with ThreadPoolExecutor(1) as reader:
            events = reader.submit(read_events, stream, count)
            node.load("k", count, VALUE_BYTES)
        return events.result()[1]


def unread_leaders(servers, meter, size):
    """Change the leader without reading. A file reports every change, whereas a cluster merges quick ones."""
    with kvstore.open(servers.directory / unique(".db")) as db:
        election = db.election("e")
        with election.observe() as idle, election.observe() as reader, meter.processes():
            reader.next(60)
            for term in range((size - 1) // 2):  # The state at the start is unread too.
                with db.election("e", candidate=str(term)):
                    pass
                with suppress(TimeoutError):
                    while True:
                        reader.next(0)
            with db.election("e", candidate="last"):
                while getattr(reader.next(60), "leader", None) != "last":
                    pass
                oldest = [getattr(idle.next(60), "leader", None) for _ in range(2)]
    return None if oldest == [None, "0"] else f"dropped the changes before {oldest}"


def mirror(servers, meter, size):
    with servers.own_node() as node, node.client() as client:
        node.load("k", count := size // (contents.BYTES_PER_KEY + len("k0000000") + 100), 100)
        with meter.processes(), meter.processes(node.pid):
            try:
                with client.mirror("k") as keys:
                    return kept(len(keys), count)
            except kvstore.KvstoreError as error:
                return str(error)


def prefix_copy(servers, meter, size):
    count = (size - prefix_cache.BYTES_PER_CACHE) // (prefix_cache.BYTES_PER_KEY + len("k0000000") + 4_000)
    request = "POST", "/v1/watch/compare?prefix=k", {"digests": b64encode(bytes(8)).decode()}
    with servers.own_node("--cache-bytes-max=1MiB") as node:
        node.load("k", count, 4_000)
        with meter.processes(node.pid):
            wait_until(lambda: node.ok(*request).json()["state"] != "loading", "the node to copy the prefix")
            return None if (state := node.ok(*request).json()["state"]) == "compared" else state


def staleness(servers, meter, bound_ms):
    with servers.node.client() as client, meter.processes(servers.node.pid):
        try:
            with client.mirror(unique(), max_staleness=bound_ms / 1000):
                return None
        except kvstore.KvstoreError as error:
            return str(error)


ROWS = [
    replace(
        limit_row(f"{STREAMS}/event_stream.py:WATCHERS_MAX", watches, "(?s)503 .*overloaded", extended=True),
        limit=WATCHES_POSSIBLE,
        beyond=(WATCHES_POSSIBLE + 2,),
    ),
    limit_row("cluster/watching/catch_up.py:KEYS_MAX", missed_keys, "event: reset", beyond=(10_001,), extended=True),
    limit_row(
        f"{STREAMS}/event_stream.py:BACKLOG_BYTES_MAX",
        unread_events,
        "event: reset",
        beyond=(24 * MIB,),
        refusal_s_max=3,
        extended=True,
    ),
    limit_row(
        f"{STREAMS}/watch.py:BURST_BYTES_MAX",
        burst_of_events,
        "event: reset",
        beyond=(64 * MIB,),
        refusal_s_max=5,
        refusal_bytes_max=256 * MIB,
        alone=True,
        extended=True,
    ),
    limit_row(
        "kvstore/client/locks/observer.py:UNREAD_MAX",
        unread_leaders,
        "^dropped",
        beyond=(UNREAD_MAX * 3 // 2,),
        refusal_s_max=120,
        extended=True,
    ),
    limit_row(
        "kvstore/client/mirrors/contents.py:BYTES_MAX",
        mirror,
        "max_bytes",
        beyond=(17 * MIB,),
        refusal_s_max=5,
        extended=True,
    ),
    limit_row(
        "cluster/watching/prefix_cache.py:BYTES_MAX",
        prefix_copy,
        "^declined$",
        beyond=(256 * MIB,),
        refusal_s_max=10,
        refusal_bytes_max=200 * MIB,  # The node learns the size of the prefix by copying it.
        extended=True,
    ),
    limit_row(
        "kvstore/client/mirrors/mirror.py:BOUND_S_MIN",
        staleness,
        "Invalid max_staleness",
        scale=1000,
        is_minimum=True,
        extended=True,
    ),
]
