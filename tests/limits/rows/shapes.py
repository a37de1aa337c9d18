"""Requests whose shape can make a parser slow: long runs, repeated parts and deep nesting, in every place for text.

Most of these requests are invalid. The server may accept or reject each, but must not fail.
"""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from urllib.parse import quote

from kvstore.server.http.parsing.malformed import HEADERS_MAX, LINE_BYTES_MAX
from tests.limits.meter import MIB
from tests.limits.servers import error_of, unique
from tests.limits.table import Row

RUNS = (*'0a ,;."/%=&:-\\[', "1.", "a,", 'W/"', '"1",', "%41", "1s", "a=1&", "; q=0", "0-0-0.", "/..", "prefix=a&")
NODE_HEADERS = (
    "Accept Access-Control-Request-Headers Connection Content-Encoding Content-Type Cookie Expect Host "
    "Idempotency-Key If-Match If-None-Match KV-Exempt-Policies KV-Fence KV-Lock-Token KV-New-Token KV-Session KV-Turn "
    "KV-Waited Last-Event-ID Origin Prefer Traceparent X-Request-Id"
)
NODE_ROUTES = (
    ("GET", "/v1/kv/shape"),
    ("PUT", "/v1/kv/shape"),
    ("PUT", "/v1/locks/shape"),
    ("POST", "/v1/batch", {"operations": [{"op": "get", "key": "shape"}]}),
)
NODE_TARGETS = (
    "/ /v1/kv/ /v1/locks/ /v1/tokens/ /ui/ /v1/kv? /v1/kv?prefix= /v1/kv?after= /v1/kv?delimiter= /v1/kv?snapshot= "
    "/v1/kv?timeout= /v1/kv?r= /v1/kv/k?at-least= /v1/usage?cursor= /v1/history?at= /v1/changes?after="
)
NODE_BODIES = (
    ("/v1/batch", b'{"operations":[{"op":"put","key":"shape","value":%b}]}'),
    ("/v1/batch", b'{"operations":[{"op":%b,"key":"shape"}]}'),
    ("/v1/batch", b'{"operations":[{"op":"incr","key":"shape","by":%b}]}'),
    ("/v1/batch", b'{"operations":[{"op":"get","key":%b}]}'),
    ("/v1/txn", b'{"operations":[{"op":"put","key":"shape","value":"v","ttl":%b}]}'),
    ("/v1/txn", b'{"compare":[{"key":"shape","version":%b}]}'),
    ("/v1/txn", b'{"operations":[{"op":"get","key":"shape","fence":%b}]}'),
    ("/v1/txn", b"%b"),
    ("/v1/calls", b'[["GET","/v1/kv/shape",%b]]'),
    ("/v1/watch/compare", b'{"ranges":%b}'),
    ("/v1/watch/progress", b'{"watches":%b}'),
)
GATEWAY_TARGETS = "/v1/kv/ /v1/kv/k? /v1/kv/k?wait= /v1/kv/k?index= /v1/kv/k?keys&separator="
GATEWAY_BODIES = (
    ("/v1/txn", b'[{"KV":{"Verb":"set","Key":"shape","Value":%b}}]'),
    ("/v1/txn", b'[{"KV":{"Verb":%b,"Key":"shape"}}]'),
    ("/v1/txn", b'[{"KV":{"Verb":"get","Key":%b}}]'),
    ("/v1/txn", b'[{"KV":%b}]'),
    ("/v1/session/create", b'{"TTL":%b}'),
    ("/v1/agent/service/register", b'{"ID":%b}'),
)


def runs(size):
    """Each run ends with a character that no pattern expects, which makes a regular expression backtrack."""
    return [run * (size // len(run) - 1) + "!" for run in RUNS]


def json_values(size):
    fields = [b'"%07d":1' % number for number in range(size // 12)]
    return [
        b"{%b}" % b",".join(fields),
        b"{%b}" % b",".join([*fields, fields[-1]]),
        b'{"%b":1}' % (b"f" * size),
        *(b"[%b0]" % (item * (size // len(item))) for item in (b"0,", b"[],", b"{},", b'"",', b"[0,0],")),
        *(start * (size // len(start)) for start in (b"[", b'{"a":', b"9", b'"', b'"\\')),
        b"0." + b"1" * size,
        *(b'"vault:%b"' % (run * (size // len(run))) for run in (b"1", b":1", b"\\\\", b'\\"', b"\\u0041", b"%41")),
    ]


def send_all(server, meter, requests):
    for request in requests:
        response = server.measure(meter, *request)
        assert response.status not in (500, 503), response


def header(server, routes, name, servers, meter, size):
    requests = [
        (method, path, body[0] if body else b"", {name: run}) for run in runs(size) for method, path, *body in routes
    ]
    send_all(getattr(servers, server), meter, requests)


def repeated_header(name, servers, meter, size):
    requests = [("GET", "/v1/kv", b"", {name: [run] * size}) for run in runs(8_000)]
    send_all(servers.node, meter, requests + [("PUT", "/v1/kv/shape", *rest) for _, _, *rest in requests])


def target(server, start, servers, meter, size):
    send_all(getattr(servers, server), meter, [("GET", start + quote(run, safe="%&=/,;:")) for run in runs(size)])


def body(server, method, path, template, servers, meter, size):
    send_all(getattr(servers, server), meter, [(method, path, template % value) for value in json_values(size)])


def repeated_field(servers, meter, size):
    value = json_values(size)[1]
    response = servers.node.measure(meter, "POST", "/v1/batch", NODE_BODIES[0][1] % value)
    assert b"occurs more than once" in response.body, response


def different_accept_headers(servers, meter, size):
    with meter.processes(servers.node.pid):
        for _ in range(size):
            servers.node.ok("GET", "/v1/kv?limit=1", b"", {"Accept": [*[unique().ljust(8_000, "a")] * 50, "*/*"]})


def padding(server, before, filler, servers, meter, size):
    """HTTP allows any amount of this filler, and the parser skips it."""
    server = getattr(servers, server)
    request = server.encode("PUT", "/v1/kv/shape").replace(before, filler * (size // len(filler)) + before, 1)
    with meter.processes(server.pid):
        return error_of(server.exchange(request))


def tiny_chunks(server, servers, meter, size):
    chunks = b"1\r\nv\r\n" * size + b"0\r\n\r\n"
    return error_of(
        getattr(servers, server).measure(meter, "PUT", "/v1/kv/shape", chunks, {"Transfer-Encoding": "chunked"})
    )


def pipeline(servers, meter, size):
    node = servers.node
    requests = node.encode("GET", "/livez") * size + node.encode("GET", "/livez", b"", {"Connection": "close"})
    with node.open(b"") as connection, ThreadPoolExecutor(1) as sender, meter.processes(node.pid):
        sender.submit(connection.sendall, requests)
        assert connection.makefile("rb").read().count(b"HTTP/1.1 200") == size + 1


LINE = LINE_BYTES_MAX - 100
ROWS = [
    Row("repeated JSON field", 300_000, repeated_field, None),
    Row("different Accept headers", 200, different_accept_headers, None, memory_bytes_max=32 * MIB, extended=True),
    Row("pipelined requests", 20_000, pipeline, None, extended=True),
    *(
        Row(f"{server} {name}", size, job, None, memory_bytes_max=32 * MIB, extended=True)
        for server in ("node", "gateway")
        for name, size, job in (
            ("blank lines before a request", 64 * MIB, partial(padding, server, b"PUT", b"\r\n")),
            ("spaces before a header's value", 64 * MIB, partial(padding, server, b"localhost", b" ")),
            ("chunks of one byte", MIB // 2, partial(tiny_chunks, server)),
        )
    ),
    *(
        Row(f"node header {name}", LINE, partial(header, "node", NODE_ROUTES, name), None, extended=True)
        for name in NODE_HEADERS.split()
    ),
    *(
        Row(f"node repeated header {name}", HEADERS_MAX - 4, partial(repeated_header, name), None, extended=True)
        for name in ("Accept", "Content-Encoding", "If-Match", "Origin")
    ),
    *(
        Row(f"gateway header {name}", LINE, partial(header, "gateway", NODE_ROUTES[:2], name), None, extended=True)
        for name in ("Accept-Encoding", "Authorization", "Content-Type", "Host", "Origin", "X-Consul-Namespace")
    ),
    *(
        Row(f"{server} target {start}", size, partial(target, server, start), None, extended=True)
        # The node rejects a parameter of more than 1,024 bytes before it parses it.
        for server, size, targets in (("node", 1_000, NODE_TARGETS), ("gateway", LINE, GATEWAY_TARGETS))
        for start in targets.split()
    ),
    *(
        Row(
            f"{server} body {template.decode()}",
            size,
            partial(body, server, method, path, template),
            None,
            extended=True,
        )
        for server, method, size, bodies in (
            ("node", "POST", 250_000, NODE_BODIES),
            ("gateway", "PUT", 500_000, GATEWAY_BODIES),
        )
        for path, template in bodies
    ),
]
