"""Sends every kind of HTTP request that a release supported, and collects the facts about the responses."""

import json
import time
import uuid
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

from tests.contracts.released.contents import compare_with_mirror
from tests.contracts.released.facts import json_facts, response_facts
from tests.contracts.released.pins import Facts
from tests.contracts.released.sample import TIMEOUT, Node
from tests.support.cluster_harness import wait_until
from tests.support.http_client import JSON, RESPONSE_TIMEOUT_S, HttpResponse
from tests.support.scripted_node import reserve_unreachable_url


class Recorder:
    """Sends requests to a node, and records the facts about each response under the request line."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.facts: Facts = {}

    def __call__(
        self, line: str, body: Any = None, headers: dict[str, str] | None = None, *, case: str = "", **json_options: Any
    ) -> HttpResponse:
        """Send a request. A `~` at the end of the line adds a long timeout, and `case` tells equal lines apart."""
        method, path = line.split()
        response = self.node.call(method, path.replace("~", ("&" if "?" in path else "?") + TIMEOUT), body, headers)
        subject = line.rstrip("~") + (f" ({case})" if case else "")
        assert subject not in self.facts
        self.facts[subject] = response_facts(response, **json_options)
        return response


def http_facts(node: Node) -> Facts:
    send = Recorder(node)
    for step in (
        *(_keys, _bad_requests, _locks_and_votes, _atomic_operations, _administration, _watch),
        *(_listings, _snapshot_listings, _history, _prefix_history, _weak_changes, _copy_records, _quotas),
        *(_history_loss, _full_quota, _mirrors),
        *(_bounded_reads, _sessions, _consistency_policies, _uuid_request_ids, _health_and_hot_keys),
    ):
        step(send)
    return send.facts


def _keys(send: Recorder) -> None:
    etag = '"' + send("PUT /v1/kv/t/a?ttl=1h&w=all~", b"hello", {"Content-Type": "text/plain"}).version + '"'
    send("GET /v1/kv/t/a~")
    send("HEAD /v1/kv/t/a~")
    send("GET /v1/kv/t/a?consistency=weak&r=all~")
    send("GET /v1/kv/t/a~", None, {"If-None-Match": etag}, case="not modified")
    send("PUT /v1/kv/t/a?ttl=1h~", b"again", {"If-Match": etag})
    send("PUT /v1/kv/t/a~", b"late", {"If-Match": etag}, case="version mismatch")
    send("PUT /v1/kv/t/a~", b"late", {"If-None-Match": "*"}, case="exists")
    send("PUT /v1/kv/t/b?consistency=weak&w=all~", b"\xff")
    send("PUT /v1/kv/t/c?consistency=eventual&w=all~", b"")
    send("GET /v1/kv?prefix=t/&values=true&limit=2~")
    send("DELETE /v1/kv/t/c~")
    send("GET /v1/kv/t/c~")
    operations = [
        {"op": "put", "key": "t/d", "value_base64": "/w==", "ttl": "1h", "content_type": "a/b", "create": True},
        *({"op": "get", "key": key} for key in ("t/a", "t/b", "t/c")),
        {"op": "delete", "key": "t/c"},
    ]
    send("POST /v1/batch~", {"operations": operations})


def _bad_requests(send: Recorder) -> None:
    for path in ("/v1/kv/t/a?consistency=some", "/v1/kv/t/a?r=1", "/v1/kv/t/a?r=4", "/v1/kv/%00", "/nowhere"):
        send(f"GET {path}")
    send("POST /v1/kv/t/a")
    send("PUT /v1/kv/t/a?consistency=weak", b"", {"If-Match": "*"})
    send("PUT /v1/kv/t/a", None, {"Content-Length": str((1 << 20) + 1)}, case="too large")
    send("PUT /v1/kv/t/a", b"", {"Expect": "more"}, case="unknown expectation")
    send("PUT /v1/kv/t/a", b"", {"KV-Fence": "none"}, case="invalid fence")
    send("GET /v1/kv/t/a", None, {"Host": "elsewhere.invalid"}, case="unknown host")
    send("GET /v1/kv", None, {"Accept": "image/png"}, case="as an image")
    send("POST /v1/batch", b"{", JSON, case="invalid JSON")
    send("POST /v1/batch", b"{}", {"Content-Type": "text/plain"}, case="as text")


def _locks_and_votes(send: Recorder) -> None:
    for kind, holder, number in (("locks", "owner", "fence"), ("elections", "candidate", "term")):
        path = f"/v1/{kind}/t/{kind}~"
        first = send(f"POST {path}", {holder: "one", "ttl": "10m"}).json()
        send(f"POST {path}", {holder: "two"}, case="held")
        send(f"GET {path}")
        send(f"PUT {path}", {"token": first["token"]})
        send(f"PUT {path}", None, {"KV-Lock-Token": first["token"]}, case="token in the header")
        send(f"DELETE {path}", None, {"KV-Lock-Token": first["token"]})
        send(f"PUT {path}", {"token": first["token"]}, case="lost")
        send(f"GET {path}", case="free")
        second = send(f"POST {path}", {holder: "two", "ttl": "10m", "wait": "30s"}, case="second holder").json()
        send(f"PUT /v1/kv/t/{kind}~", b"", {"KV-Fence": f"t%2F{kind}={second[number]}"})
        send(f"PUT /v1/kv/t/{kind}~", b"", {"KV-Fence": f"t%2F{kind}={first[number]}"}, case="stale fence")
    send("GET /v1/locks?prefix=t/&limit=1~")
    send("POST /v1/locks/t/own~", {"owner": "one", "ttl": "10m", "permits": 2}, {"KV-New-Token": "0" * 48})
    send("GET /v1/locks?prefix=t/&details=true~", varies=True)
    send("DELETE /v1/locks/t/own~", None, {"KV-Lock-Token": "0" * 48})
    fence = send.node.json("POST", f"/v1/locks/r?{TIMEOUT}", {"owner": "one", "ttl": "10m"})["fence"]
    send("POST /v1/break-lock/r~", {"fences": []}, case="to see the holders")
    send("POST /v1/break-lock/r~", {"fences": [fence]})
    send("GET /v1/votes/t~", case="open")
    send("POST /v1/votes/t~", {"candidate": "one", "value": {"plan": 1}})
    send("POST /v1/votes/t~", {"candidate": "two"}, case="decided")
    send("GET /v1/votes/t~")
    send("POST /v1/votes/t/brief~", {"candidate": "one", "ttl": "1h"})


def _atomic_operations(send: Recorder) -> None:
    send("POST /v1/incr/t/n?by=5&min=0&max=9&ttl=1h~")
    send("POST /v1/incr/t/n?by=5&max=9~")
    send("POST /v1/incr/t/a~")
    send("POST /v1/append/t/log~", b"started")
    send("POST /v1/touch/t/log?ttl=1h~")
    send("POST /v1/touch/t/none?ttl=never~")
    version = send("POST /v1/getset/t/log?keep-ttl=true~", b"again").json()["version"]
    for name, level in (("newer-than", ""), ("at-least", "&consistency=weak")):
        response = send.node.call("GET", f"/v1/kv/t/log?{name}={version}{level}&{TIMEOUT}")
        send.facts[f"GET /v1/kv/t/log?{name}=VERSION"] = response_facts(response)
    send("PUT /v1/kv/t/e~", b"", {"KV-Session": "new"})
    send("GET /v1/kv/t/e~", None, {"KV-Trace": "true"}, case="traced", varies=True, depth=2)
    for case, value in (("first", b"1"), ("again", b"1"), ("another request", b"2")):
        send("PUT /v1/kv/t/once~", value, {"Idempotency-Key": "once"}, case=case)
    request_id = f"kv-auto-id-c600f83-1-{time.time_ns() // 1_000_000:x}-0"  # As the Python client makes them.
    send("POST /v1/incr/r/n?idempotency=logged~", None, {"Idempotency-Key": request_id})

    operations = [
        {"op": "incr", "key": "t/n", "by": -1, "min": 0},
        {"op": "append", "key": "t/log", "value": "!"},
        {"op": "touch", "key": "t/e", "ttl": "1h"},
        {"op": "getset", "key": "t/d", "value": "", "keep_ttl": True},
        {"op": "get", "key": "t/a"},
        {"op": "delete", "key": "t/once"},
    ]
    compare = [{"key": "t/c", "exists": False}, {"key": "t/log", "version": version}]
    send("POST /v1/txn~", {"compare": compare, "operations": operations})
    compare = [{"key": "t/a", "value": "other"}]
    send("POST /v1/txn~", {"compare": compare, "operations": operations}, case="value mismatch")
    send("POST /v1/txn~", {"operations": [{"op": "incr", "key": "t/a"}]}, case="not a number")
    send("GET /v1/count?prefix=t/&limit=2~")
    send("DELETE /v1/kv?prefix=t/lo&limit=1~")
    send("DELETE /v1/kv/r/n~")


def _administration(send: Recorder) -> None:
    for path in ("/livez", "/readyz", "/readyz/weak", "/", "/ui", "/v1/whoami"):
        send(f"GET {path}")
    for path in ("cluster", "cluster/partitions?key=t/a&versions=true~", "cluster/homes", "stats"):
        send(f"GET /v1/{path}", varies=True)
    send("GET /v1/stats/history", varies=True, depth=1)
    send("GET /v1/replicas?prefix=t/&limit=2~", varies=True)
    send("GET /v1/replicas/values?key=t/a~", varies=True)
    send("POST /v1/repair?partition=7~")

    send("POST /v1/cluster/join", {"name": "n4"})
    send("POST /v1/cluster/replace", {"old": "n3", "new": "n4"})
    with reserve_unreachable_url() as url:
        changes = {
            "replicas": {"replicas": 2},
            "leave": {"name": "n3"},
            "zone": {"name": "n1", "zone": "east"},
            "address": {"name": "n2", "address": url.removeprefix("http://")},
            "balance": None,
        }
        for change, body in changes.items():
            send(f"POST /v1/cluster/{change}", body, varies=True, depth=1)
        send("GET /v1/cluster/plan", varies=True)
        send("POST /v1/cluster/commit", {"plan_id": "0" * 12})
        send("GET /v1/cluster/progress")
        send("POST /v1/cluster/abort")
    send("POST /v1/cluster/recover")

    send("POST /v1/snapshots/0123", {})
    send("DELETE /v1/snapshots/0123")
    send("POST /v1/restore", {"backup": "0123"})
    send("POST /v1/restore/accept-partial")
    send("POST /v1/tokens~", {"name": "shop", "allow": ["read:app/"], "expires": "90d"})
    send("POST /v1/tokens~", {"name": "shop"}, case="exists")
    send("GET /v1/tokens~")
    send("PATCH /v1/tokens/shop~", {"expires": "180d"})
    send("POST /v1/tokens/shop~", {"grace": "1d"})
    send("DELETE /v1/tokens/shop~")
    limited = {"name": "till", "allow": ["read:app/"], "offline": "24h", "rate": "500/s"}
    send("POST /v1/tokens~", limited, case="offline, with a rate")


def _watch(send: Recorder) -> None:
    send("POST /v1/watch/progress", {"watches": ["0-" + "0" * 24]})
    with closing(HTTPConnection("127.0.0.1", send.node.port, timeout=RESPONSE_TIMEOUT_S)) as connection:
        connection.request("GET", f"/v1/watch?prefix=t/w&values=true&{TIMEOUT}")
        stream = connection.getresponse()
        facts = send.facts["GET /v1/watch"] = [f"status {stream.status}", f"type {stream.headers.get_content_type()}"]
        send.node.json("PUT", f"/v1/kv/t/w?{TIMEOUT}", b"new")
        for line in stream:
            name, _, text = line.decode().partition(":")
            if name == "id":
                facts.append("events have ids")
            if name == "data" and "key" in (event := json.loads(text)):
                facts += [*json_facts(event), f"kind {event.get('kind')}"]
                return


def _listings(send: Recorder) -> None:
    for key in ("r/a", "r/b/1", "r/b/2", "r/c"):
        send.node.json("PUT", f"/v1/kv/{key}?{TIMEOUT}", b"1")
    for query in ("start=r/b&end=r/c", "reverse=true&limit=3", "delimiter=/"):
        line = f"GET /v1/kv?prefix=r/&{query}"
        page = send(f"{line}~").json()
        send.facts[line].append(f"lists {[entry['key'] for entry in page['keys']]}")
    accept = {"Accept": "application/vnd.kvstore.page+msgpack, application/json"}
    send("GET /v1/kv?prefix=r/~", None, accept, case="as MessagePack")
    if "kv-time" in send.node.call("GET", f"/v1/kv/r/a?{TIMEOUT}").headers:
        send.facts["the header KV-Time"] = ["comes with a read"]

    reads = [["GET", f"/v1/kv/{key}?{TIMEOUT}"] for key in ("r/a", "r/none")]
    response = send.node.call("POST", "/v1/calls", [*reads, ["PUT", f"/v1/kv/r/d?{TIMEOUT}", {}, "MQ=="]])
    results = sorted(map(json.loads, response.body.splitlines()))
    send.facts["POST /v1/calls"] = [
        f"status {response.status}",
        *(f"call {number} has status {status}" for number, status, *_ in results),
        f"call 0 reads {results[0][3]}",
    ]


def _snapshot_listings(send: Recorder) -> None:
    page = send("GET /v1/kv?prefix=r/&snapshot=true&limit=1~").json()
    for path in (f"/v1/kv?prefix=r/&limit=1&after={page['next']}", "/v1/count?prefix=r/&release=true"):
        response = send.node.call("GET", f"{path}&snapshot={page['snapshot']}&{TIMEOUT}")
        send.facts[f"GET {path}&snapshot=ID"] = response_facts(response)
    send("GET /v1/count?prefix=r/&snapshot=true~")


def _history(send: Recorder) -> None:
    send("PUT /v1/policies?prefix=h/~", {"keep_versions": 5, "keep_for": "30d", "value_bytes_max": 16})
    send("GET /v1/policies~")
    old = send("PUT /v1/kv/h/a?ttl=1h~", b"1").version
    new = send("PUT /v1/kv/h/a~", b"\xff").version
    send("PUT /v1/kv/h/a~", bytes(17), case="above the policy's limit")
    send("PUT /v1/kv/h/a?consistency=weak~", b"", case="with history")
    send("GET /v1/history/h/a?limit=1~")
    for name, version in (("before", new), ("version", old)):
        response = send.node.call("GET", f"/v1/history/h/a?{name}={version}&{TIMEOUT}")
        send.facts[f"GET /v1/history/h/a?{name}=VERSION"] = response_facts(response)
    send("GET /v1/history/r/a~", case="no history")
    send("GET /v1/history?prefix=h/&at=2020-01-31T12:00:00Z~")
    send("DELETE /v1/history/h/a~")
    send("DELETE /v1/policies?prefix=h/~")


def _prefix_history(send: Recorder) -> None:
    send.node.json("PUT", f"/v1/policies?prefix=g/&{TIMEOUT}", {"keep_versions": 5})
    send("PUT /v1/kv/g/a?ttl=1h~", b"1", {"KV-Registration": "true"})
    send("GET /v1/changes?prefix=g/&since=2020-01-31T12:00:00Z~")
    send("GET /v1/changes?prefix=r/~", case="no history")
    send("DELETE /v1/history?prefix=g/~")
    send.node.json("DELETE", f"/v1/policies?prefix=g/&{TIMEOUT}")


def _weak_changes(send: Recorder) -> None:
    for case in ("first", "again"):
        send("POST /v1/incr/w/n?by=2&consistency=weak&change_id=0123~", case=case)
    send("POST /v1/incr/w/n?consistency=weak&max=9~")
    send("POST /v1/append/w/log?consistency=eventual~", b"started")
    operations = [{"op": "incr", "key": "w/m", "by": 2}, {"op": "append", "key": "w/log", "value": "!"}]
    send("POST /v1/batch?consistency=weak~", {"operations": operations})


def _copy_records(send: Recorder) -> None:
    send("POST /v1/copy-marks?prefix=r/~", {"copy_id": "0" * 16})
    send("GET /v1/copy-marks~")
    send("PUT /v1/copy-sources?prefix=r/~", {"copy_id": "0" * 16, "record": "a text"})
    send("GET /v1/copy-sources?prefix=r/~")
    send("PUT /v1/promotion~")
    send("DELETE /v1/promotion~")


def _quotas(send: Recorder) -> None:
    send("PUT /v1/policies?prefix=q/~", {"keys_max": 100})
    send("PATCH /v1/policies?prefix=q/~", {"bytes_max": 100})
    send("PUT /v1/kv/q/a~", bytes(200), case="above the quota")
    send("GET /v1/usage?prefix=r/~", varies=True, depth=1)
    send.node.json("DELETE", f"/v1/policies?prefix=q/&{TIMEOUT}")


def _history_loss(send: Recorder) -> None:
    send.node.json("PUT", f"/v1/policies?prefix=l/&{TIMEOUT}", {"keep_versions": 5})
    send("GET /v1/policies?details=true~")
    loss_id = send("DELETE /v1/policies?prefix=l/&accept_loss=none~").json()["loss_id"]
    response = send.node.call("DELETE", f"/v1/policies?prefix=l/&accept_loss={loss_id}&{TIMEOUT}")
    send.facts["DELETE /v1/policies?prefix=l/&accept_loss=ID"] = response_facts(response)


def _full_quota(send: Recorder) -> None:
    def problems() -> list[Any]:
        found = send.node.json("GET", "/v1/cluster?problems=true")["problems"]
        return [problem for problem in found if problem.get("prefix") == "f/"]

    send.node.json("PUT", f"/v1/policies?prefix=f/&{TIMEOUT}", {"keys_max": 1})
    send.node.json("PUT", f"/v1/kv/f/a?{TIMEOUT}", b"1")
    batch, exemption = (
        {"operations": [{"op": "put", "key": "f/b", "value": "2"}]},
        {"KV-Exempt-Policies": "prefix=f%2F"},
    )
    (result,) = send("POST /v1/batch~", batch, exemption, case="exempt from a quota").json()["results"]
    send.facts["POST /v1/batch (exempt from a quota)"].append(f"its put has status {result['status']}")
    wait_until(problems, "the node to report the full quota")
    send("GET /v1/cluster?problems=true", varies=True, depth=1)
    send.facts["the problem of a full quota"] = [*json_facts(problem := problems()[0]), f"kind {problem['kind']}"]
    send.node.json("DELETE", f"/v1/policies?prefix=f/&{TIMEOUT}")


def _mirrors(send: Recorder) -> None:
    compared = compare_with_mirror(send.node, "empty/", {"digests": "AAAAAAAAAAA="})
    send.facts["POST /v1/watch/compare?prefix=empty/"] = response_facts(compared)
    transaction = {"operations": [{"op": "incr", "key": key} for key in ("i/a", "i/b")]}
    with closing(HTTPConnection("127.0.0.1", send.node.port, timeout=RESPONSE_TIMEOUT_S)) as connection:
        connection.request("GET", f"/v1/watch?prefix=i/&progress=true&{TIMEOUT}", None, {"KV-Watch-Intents": "true"})
        stream = connection.getresponse()
        for line in stream:
            if line.startswith(b"event: intent"):
                send.facts["GET /v1/watch?progress=true (with intents)"] = [
                    *(f"header {name}" for name in ("kv-watch", "kv-watch-intents") if name in stream.headers),
                    *json_facts(json.loads(stream.readline().removeprefix(b"data:"))),
                ]
                return
            if not line.strip():  # A watch omits an intent whose outcome it already has, so one may not be enough.
                send.node.json("POST", f"/v1/txn?{TIMEOUT}", transaction)


def _bounded_reads(send: Recorder) -> None:
    for method in ("GET", "HEAD"):
        send(f"{method} /v1/kv/r/a?max-staleness=1h~")
    send("GET /v1/kv/r/a?max-staleness=1h&consistency=weak~")
    send("POST /v1/batch?max-staleness=1h~", {"operations": [{"op": "get", "key": "r/a"}]})


def _sessions(send: Recorder) -> None:
    written = send("PUT /v1/kv/s/a?consistency=weak~", b"1", {"KV-Session": "new"})
    session = {"KV-Session": written.headers["kv-session"]}
    line = "GET /v1/kv?prefix=s/&consistency=weak"
    page = send(f"{line}~", None, session, case="in a session").json()
    send.facts[f"{line} (in a session)"].append(f"lists {[entry['key'] for entry in page['keys']]}")
    send("GET /v1/count?prefix=s/&consistency=weak~", None, session, case="in a session")
    send(
        "POST /v1/batch?consistency=weak~", {"operations": [{"op": "get", "key": "s/a"}]}, session, case="in a session"
    )


def _consistency_policies(send: Recorder) -> None:
    send("PUT /v1/policies?prefix=b/~", {"consistency": "weak", "r": 2, "w": "quorum", "writes_need": "quorum"})
    level = send("PUT /v1/kv/b/a~", b"1").json()["consistency"]
    send.facts["PUT /v1/kv/b/a"].append(f"has the level {level}")
    send("PUT /v1/kv/b/a?w=1~", b"1")
    send("POST /v1/policies/harms?prefix=b/~", {"keep_versions": 20})
    send("PATCH /v1/policies?prefix=b/~", {"consistency": None, "writes_need": "strong"})
    send("PUT /v1/kv/b/a?consistency=weak~", b"1")
    send.node.json("DELETE", f"/v1/policies?prefix=b/&{TIMEOUT}")
    send("PUT /v1/policies?prefix=b/*~", {"keys_max": 5})
    send("PUT /v1/policies?prefix=b/*&literal=true~", {"keys_max": 5})
    send.node.json("DELETE", f"/v1/policies?prefix=b/*&{TIMEOUT}")


def _uuid_request_ids(send: Recorder) -> None:
    line, header = "POST /v1/incr/u/n?idempotency=logged", {"Idempotency-Key": str(uuid.uuid7())}
    for case in ("first", "again"):
        value = send(f"{line}~", None, header, case=case).json()["value"]
        send.facts[f"{line} ({case})"].append(f"counts {value}")
    send(f"{line}&by=2~", None, header, case="another request")
    send(f"{line}&consistency=weak~", None, {"Idempotency-Key": str(uuid.uuid7())})


def _health_and_hot_keys(send: Recorder) -> None:
    for path in ("stats/keys", "cluster/health", "cluster/health?without=n2,n3", "cluster/health?without=none"):
        send(f"GET /v1/{path}", varies=True, depth=1)
