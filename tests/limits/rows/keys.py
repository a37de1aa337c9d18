"""Keys, values, requests and snapshot listings."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from itertools import batched

from kvstore.cluster.protocol.limits import SCAN_VALUE_BYTES_MAX
from kvstore.cluster.snapshots.marks import IDLE_S_MAX, INDEX_BYTES_MAX, KEY_OVERHEAD_BYTES, MARKS_MAX, SAVED_BYTES_MAX
from kvstore.errors import KvstoreError
from tests.limits.meter import MIB
from tests.limits.servers import PATIENT, error_of, kept, one_request, unique
from tests.limits.table import limit_row
from tests.support.uuids import uuid7

API = "kvstore/api/limits.py"
MALFORMED = "kvstore/server/http/parsing/malformed.py"
MARKS = "cluster/snapshots/marks.py"
PAGE_VALUE_BYTES = SCAN_VALUE_BYTES_MAX // 32


def bounded_batch(bound_s):
    body = b'{"operations": [{"op": "get", "key": "absent"}]}'
    return "POST", f"/v1/batch?max-staleness={bound_s}s", body, {"Content-Type": "application/json"}


def put(query="", headers=None):
    return "PUT", f"/v1/kv/{unique()}?{query}".rstrip("?"), b"value", headers or {}


def largest_value(servers, meter, size):
    with servers.own_node("--value-bytes-max=16MiB") as node:
        return error_of(node.measure(meter, "PUT", f"/v1/kv/key?{PATIENT}", b"v" * size))


def registration(servers, meter, ttl_ms):
    with servers.node.client() as client, meter.processes(servers.node.pid):
        try:
            with client.register(key := unique(), "here", ttl=ttl_ms / 1000):
                assert client.get(key).value == b"here"
        except KvstoreError as error:
            return str(error)
    return None


def page_of_keys(servers, meter, size):
    servers.node.load(prefix := unique(), min(size, 1_000))
    page = servers.node.measure(meter, "GET", f"/v1/kv?prefix={prefix}&limit={size}&{PATIENT}")
    return error_of(page) or kept(len(page.json()["keys"]), size)


def page_of_values(servers, meter, size):
    servers.node.load(prefix := unique(), count := size // PAGE_VALUE_BYTES, PAGE_VALUE_BYTES)
    page = servers.node.measure(meter, "GET", f"/v1/kv?prefix={prefix}&limit=1000&values=true&{PATIENT}")
    return kept(len(page.json()["keys"]), count)


def session(servers, meter, size):
    """A full session runs its requests for further keys at the strong level."""
    header, levels = "new", []

    def read(number):
        nonlocal header
        response = servers.node.ok("PUT", f"/v1/kv/session/{number}?consistency=weak", b"", {"KV-Session": header})
        header = response.headers["kv-session"]
        levels.append(response.receipt["consistency"])

    servers.node.fill(meter, size, 128, read)
    return kept(levels.count("weak"), size)


def calls(servers, meter, size):
    body = [["PUT", f"/v1/kv/calls/{number}?{PATIENT}"] for number in range(size)]
    response = servers.node.measure(meter, "POST", "/v1/calls", body)
    return error_of(response) or kept(sum(json.loads(line)[1] == 200 for line in response.body.splitlines()), size)


def first_page(node, prefix):
    return node.send("GET", f"/v1/kv?prefix={prefix}&snapshot=true&limit=1&{PATIENT}")


def next_page(prefix, page):
    return "GET", f"/v1/kv?prefix={prefix}&snapshot={page['snapshot']}&after={page['next']}&limit=1&{PATIENT}"


def pause_between_pages(servers, meter, pause_s):
    """The pause is the input. At the limit it ends early, so that a late request on a busy machine is still in time."""
    servers.node.load(prefix := unique(), 2)
    page = first_page(servers.node, prefix).json()
    time.sleep(pause_s if pause_s > IDLE_S_MAX else 0.75 * pause_s)
    return error_of(servers.node.measure(meter, *next_page(prefix, page)))


def open_listings(servers, meter, size):
    with servers.own_node() as node:
        node.load("", 2)
        with ThreadPoolExecutor(32) as pool, meter.processes(node.pid):  # The first must not expire meanwhile.
            return next(filter(None, pool.map(lambda _: error_of(first_page(node, "0")), range(size))), None)


def old_records(limit, prefix, value_bytes, servers, meter, size):
    """Change the keys of an open listing, and read the next page. Each step reads a page, to keep the listing open."""
    count = size // (KEY_OVERHEAD_BYTES + max(len(f"{prefix}0000000"), value_bytes))
    puts = [{"op": "put", "key": f"{prefix}{number:07}", "value": ""} for number in range(count)]
    with servers.own_node() as node:
        node.load(prefix, count, value_bytes)
        # A restart empties the record cache. It would hold only the small job, and make its writes three times cheaper.
        node.cluster.terminate("n1")
        node.cluster.restart("n1")
        node.pid = node.cluster.pid("n1")
        request = next_page("k", first_page(node, "k").json())
        for step in batched(puts, min(1_000, 32 * MIB // value_bytes)):
            with nullcontext() if size > limit else meter.processes(node.pid):
                assert node.batch(step) is None
            if error := error_of(node.measure(meter, *request)):
                return error
    return None


ROWS = [
    limit_row(
        "cluster/model/keys.py:KEY_BYTES_MAX",
        one_request(lambda n: ("PUT", "/v1/kv/" + "k" * n)),
        "Invalid key|line is longer",
    ),
    limit_row(f"{API}:VALUE_BYTES_MAX", one_request(lambda n: ("PUT", "/v1/kv/large", b"v" * n)), "^413 .*1,048,576"),
    limit_row(f"{API}:VALUE_BYTES_CEILING", largest_value, "^413 .*16,777,216", extended=True),
    limit_row(
        f"{API}:CONTENT_TYPE_CHARACTERS_MAX",
        one_request(lambda n: put(headers={"Content-Type": "t" * n})),
        "Invalid Content-Type",
    ),
    limit_row(
        "cluster/model/operations.py:DIGITS_MAX",
        one_request(lambda n: ("POST", f"/v1/incr/{unique()}?by={'9' * n}")),
        "Invalid by",
        beyond=(1_001, 8_000),
    ),
    limit_row(f"{API}:TTL_S_MIN", one_request(lambda n: put(f"ttl={n}ms")), "Invalid ttl", scale=1000, is_minimum=True),
    limit_row(
        "kvstore/client/registration.py:TTL_S_MIN",
        registration,
        "Invalid ttl",
        scale=1000,
        is_minimum=True,
        extended=True,
    ),
    limit_row(f"{API}:STALENESS_S_MAX", one_request(bounded_batch), "Invalid max-staleness"),
    limit_row(f"{API}:TTL_S_MAX", one_request(lambda n: put(f"ttl={n}s")), "Invalid ttl"),
    limit_row(f"{API}:LIST_LIMIT_MAX", page_of_keys, "Invalid limit", extended=True),
    limit_row(
        "cluster/protocol/limits.py:SCAN_VALUE_BYTES_MAX",
        page_of_values,
        "^kept 3[23]$",
        beyond=(40 * MIB,),
        extended=True,
    ),
    limit_row(
        "kvstore/server/http/parsing/parameters.py:TIMEOUT_S_MAX",
        one_request(lambda n: put(f"timeout={n}s")),
        "Invalid timeout",
    ),
    limit_row(
        f"{MALFORMED}:LINE_BYTES_MAX",
        one_request(lambda n: put(headers={"X": "x" * (n - len("X: "))})),
        "^431 .*a header is longer",
        beyond=(8_200, 10 * MIB),
    ),
    limit_row(
        f"{MALFORMED}:HEADERS_MAX",
        one_request(lambda n: put(headers={"X": ["x" * 8_000] * (n - 4)})),  # Every request has four more.
        "^431 .*more than 64 headers",
    ),
    limit_row(
        "kvstore/backends/arguments.py:IDEMPOTENCY_KEY_CHARACTERS_MAX",
        one_request(lambda n: put(headers={"Idempotency-Key": unique().ljust(n, "i")})),
        "Invalid Idempotency-Key",
    ),
    limit_row(
        "cluster/commands/retries/key_age.py:UUID_AHEAD_MS_MAX",
        one_request(lambda ms: put(f"idempotency=logged&{PATIENT}", {"Idempotency-Key": uuid7(ms)})),
        "ahead of the cluster's clock, and nothing was written",
        beyond=(10_000, 50_000),  # The UUID's lead shrinks while the request is on its way.
        extended=True,
    ),
    limit_row("cluster/model/sessions.py:KEYS_MAX", session, "^kept 128$", beyond=(140,), extended=True),
    limit_row("kvstore/api/bodies/shared_calls.py:CALLS_MAX", calls, "Invalid number of calls"),
    limit_row(
        f"{MARKS}:IDLE_S_MAX", pause_between_pages, "^410 .*snapshot-gone", beyond=(30,), alone=True, extended=True
    ),
    limit_row(
        f"{MARKS}:MARKS_MAX",
        open_listings,
        "^503 .*overloaded",
        beyond=(MARKS_MAX + 1,),
        refusal_s_max=10,
        alone=True,
        extended=True,
    ),
    *(
        limit_row(
            f"{MARKS}:{name}",
            partial(old_records, limit, *shape),
            "^413 ",
            beyond=(limit + MIB,),
            refusal_s_max=10,
            extended=True,
        )
        for name, limit, shape in (
            ("INDEX_BYTES_MAX", INDEX_BYTES_MAX, ("k" * 1_000, 1)),
            ("SAVED_BYTES_MAX", SAVED_BYTES_MAX, ("k", MIB // 4)),
        )
    ),
]
