"""Repeats a write with `w=all`, when it has nothing left to change. The repeat must reach all replicas or fail."""

import json
from dataclasses import replace
from itertools import count, islice
from typing import NamedTuple

from kvstore.api.idempotency import request_ids
from tests.specification.comparison import require
from tests.specification.machine import Caller
from tests.specification.rules.http.base import REPLAYED, HttpClient, Request, Response, json_request

LAG_S = 0.1
"""A lagging member gets each peer request this much later, so a read that follows a write at once is there first."""


class Repeat(NamedTuple):
    write: str
    idempotency: str = "key"
    level: str = "strong"
    """The level of both attempts."""
    folder: str = "plain/"
    has_first_attempt: bool = True

    @property
    def value(self) -> bytes | None:
        """The key's value after the write. It is 1 before."""
        return None if "delete" in self.write else b"1" if self.write == "touch" else b"2"


REPEATS = [
    *(Repeat("prefix delete", each, level) for each in ("", "key") for level in ("strong", "weak", "eventual")),
    *(
        Repeat(write, level=level)
        for write in ("batch put", "batch delete")
        for level in ("strong", "weak", "eventual")
    ),
    Repeat("batch incr"),
    Repeat("prefix delete", "", has_first_attempt=False),
    *(Repeat(write, each) for write in ("put", "delete", "incr", "touch", "getset") for each in ("key", "request id")),
    *(Repeat("delete", "", level) for level in ("strong", "weak", "eventual")),
    *(Repeat(write, "") for write in ("batch delete", "txn delete")),
    *(Repeat(write) for write in ("txn put", "txn delete")),
    *(Repeat(write, each, folder="history/") for write in ("prefix delete", "delete") for each in ("", "key")),
    Repeat("put", "request id", folder="history/"),
    Repeat("put", "request id", folder="new policy/"),
    Repeat("put", folder="quota/"),
]


class RepeatChecks(HttpClient):
    def prepare_repeats(self, repeats: list[Repeat], member: int, name: str) -> list[tuple[Repeat, str]]:
        """Create a key on all replicas for each repeat. The given member is one of them."""
        prepared = []
        for number, repeat in enumerate(repeats):
            keys = (f"{repeat.folder}{name}-{number}/{suffix}" for suffix in count())
            (key,) = islice((key for key in keys if self.store.replicas_up(key, [member]) < self.store.replicas), 1)
            self.become(Caller())
            self.succeed(self.client.put, key, b"1", w="all")
            prepared.append((repeat, key))
        return prepared

    def check_repeats_reach_a_lagging_member(self, repeats: list[Repeat]) -> None:
        lagging, writer = self.dice.sample(range(self.store.size), 2)
        for repeat, key in self.prepare_repeats(repeats, lagging, "lagging"):
            self.settle()
            with self.store.lagging_member(lagging, LAG_S):
                response = self._write_twice(repeat, key, writer)
                require(_status(response) == 200, f"{repeat} failed although all replicas were up", response)
                require(
                    (REPLAYED in response.headers) >= (repeat.idempotency == "key"), f"{repeat} ran again", response
                )
                require("needed=3" in response.headers["KV-Receipt"], f"the receipt of {repeat} differs", response)
                self.become(Caller(node=lagging))
                found = self.send(Request("GET", f"/v1/kv/{key}", {"consistency": "weak"}))
            value = found.body if found.status == 200 else None
            require(value == repeat.value, f"a read with r=1 missed {repeat} with w=all", found)

    def check_repeats_fail_without_a_replica(self, prepared: list[tuple[Repeat, str]]) -> None:
        for repeat, key in prepared:
            self.settle()
            response = self._write_twice(repeat, key, self.dice.randrange(len(self.store.endpoints)), timeout="250ms")
            require(_status(response) in (503, 504), f"{repeat} with w=all succeeded with a replica down", response)

    def _write_twice(self, repeat: Repeat, key: str, node: int, **query: str) -> Response:
        """Send the write with its default `w` and then with `w=all`, and return the second response."""
        self.become(Caller(node=node))
        request = _request(repeat.write, key)
        request = replace(request, query=request.query | {"consistency": repeat.level})
        if repeat.idempotency == "request id":
            now_ms = int(1000 * self.environment.now())
            request_id = request_ids.to_idempotency_key(self.dice.getrandbits(48), 1, now_ms, 0)
            request = request.with_headers({"Idempotency-Key": request_id})
        elif repeat.idempotency:
            request = request.with_headers({"Idempotency-Key": key})
        if repeat.has_first_attempt:
            first = self.send(request)
            require(_status(first) == 200, f"the first attempt of {repeat} failed", first)
        if repeat.folder == "new policy/":  # The key's request log has the first attempt, and no transaction record.
            self.succeed(self.client.set_policy, key, keep_versions=5)
        return self.send(replace(request, query=request.query | query | {"w": "all"}))


def _request(write: str, key: str) -> Request:
    route, _, kind = write.rpartition(" ")
    if route == "prefix":
        return Request("DELETE", "/v1/kv", {"prefix": key})
    if route:
        operation = {"op": kind, "key": key} | ({"value": "2"} if kind == "put" else {})
        return json_request("POST", f"/v1/{route}", {"operations": [operation]})
    body = b"2" if kind in ("put", "getset") else None
    if kind in ("put", "delete"):
        return Request(kind.upper(), f"/v1/kv/{key}", body=body)
    return Request("POST", f"/v1/{kind}/{key}", {"ttl": "1h"} if kind == "touch" else {}, body=body)


def _status(response: Response) -> int:
    """Return the status of a response, or of its one operation if it belongs to a batch."""
    return json.loads(response.body).get("results", [{}])[0].get("status", response.status)
