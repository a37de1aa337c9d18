"""The rules for the routes of single keys, batches and transactions."""

from dataclasses import replace
from email.utils import formatdate
from typing import Any

from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.http import ETag, Preconditions
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.rules import documents
from tests.specification.rules.documents import expressible, fence_header, result_fields
from tests.specification.rules.http.base import HttpClient, Request, Response, json_request

METHODS = {"get": "GET", "put": "PUT", "delete": "DELETE"}


class KeyRequestRules(HttpClient):
    _session_header = "new"

    def _draw_etags(self, key: str) -> list[ETag] | str:
        known = [each for each in self.model.versions.get(key, ()) if each.text]
        if not known or self.dice.chance(0.25):
            return "*"
        versions = self.dice.some(known[-3:], 1, 3)
        return [ETag(version, is_weak=self.dice.chance(0.25)) for version in versions]

    def _draw_preconditions(self, key: str) -> Preconditions:
        names = self.dice.one_of((), (), (), *[("if_match",), ("if_none_match",)] * 2, Preconditions._fields)
        return Preconditions(**{name: self._draw_etags(key) for name in names})

    def _request(self, operation: Operation, preconditions: Preconditions, level: str) -> Request:
        fields = documents.settings(self.dice, replace(operation, condition=None, fence=None))
        headers = {"Content-Type": fields.pop("content_type", None)}
        headers["KV-Fence"] = operation.fence and fence_header(operation.fence)
        headers["KV-Session"] = self.dice.one_of(None, self._session_header)
        for name, tags in zip(("If-Match", "If-None-Match"), preconditions, strict=True):
            headers[name] = self.dice.one_of(", ", ",").join(map(str, tags)) if tags else None
        query = {name.replace("_", "-"): value for name, value in fields.items()}
        query["consistency"] = self.dice.one_of(None, level) if level == "strong" else level
        route = "kv" if operation.kind in METHODS else operation.kind
        return Request(
            METHODS.get(operation.kind, "POST"), f"/v1/{route}/{operation.key}", query, headers, operation.value
        )

    def _result_fields(self, operation: Operation, result: Any) -> dict[str, Any]:
        """An atomic operation returns a value with its expiry time instead of its remaining TTL."""
        if isinstance(result, dict) and "expires_in" in result:
            left = result["expires_in"]
            result = documents.without(result, "expires_in") | {"expires_at": left and self.model.now + left}
        return result_fields(operation, result)

    def _check_served(self, request: Request, response: Response, level: str) -> None:
        receipt = response.headers.get("KV-Receipt", "")
        require(
            f"consistency={level}" in receipt and f"n={self.store.replicas}" in receipt, "KV-Receipt differs", receipt
        )
        if request.headers.get("KV-Session"):
            require(response.headers.get("KV-Session"), "a response does not continue the session", response)
            self._session_header = response.headers["KV-Session"]

    @step(weight=14)
    def write_request(self) -> None:
        operation = self.operation("put", "put", "put", "delete", "delete", "incr", "incr", "append", "touch", "getset")
        key, level = (
            operation.key,
            self.dice.one_of("strong", self.dice.level()) if operation.kind in METHODS else "strong",
        )
        current, preconditions = self.model.current(key), self._draw_preconditions(key)
        operation = replace(operation, condition=preconditions.as_condition(key, current))
        request = self._request(operation, preconditions, level)
        expected = self.predict(lambda: self._result_fields(operation, self.model.transact([operation], level)[0]))
        if isinstance(expected, Refused):
            self.check_write(expected, request)
            return
        expected |= {"consistency": level, "replicas": self.store.replicas}
        if new := self.model.current(key):
            expected |= {"version": new.version} | ({"size": len(new.value)} if operation.kind == "append" else {})
        response = (self.check_write if level == "strong" else self.check_request)(expected, request)
        self._check_served(request, response, level)
        if operation.kind == "put":
            self.compare("the ETag of a write", str(ETag(new.version)), response.headers.get("ETag"))
        elif operation.kind == "touch":
            self.compare("expires_at", new.expires_at, response.json.expires_at)
        elif operation.kind == "delete" and current and self.model.may("read", key):
            self.settle()
            missing = self.check_request(Refused("Absent"), Request(self.dice.one_of("GET", "HEAD"), request.path))
            self.compare("KV-Deleted", response.json.version, missing.headers.get("KV-Deleted"))

    @step(weight=10)
    def read_request(self) -> None:
        operation = self.operation("get")
        current, preconditions = self.model.current(operation.key), self._draw_preconditions(operation.key)
        level = "strong" if operation.fence else self.dice.level()
        request = replace(self._request(operation, preconditions, level), method=self.dice.one_of("GET", "GET", "HEAD"))
        if operation.fence:
            request = replace(request, method="GET")
        expected, is_unchanged = self.predict(lambda: self.model.transact([operation])[0]), False
        if expected is None:
            expected = Refused("Absent", *["VersionMismatch"] * preconditions.fails_if_match(None))
        elif not isinstance(expected, Refused) and preconditions.fails_if_match(current):
            expected = Refused("VersionMismatch")
        if isinstance(expected, Refused):
            self.check_request(expected, request)
            return
        if preconditions == Preconditions() and not operation.fence and self.dice.chance(0.5):
            older = self.model.versions[operation.key][: current.version.number + 1]
            known, name = (
                self.dice.recent(each for each in older if each.text),
                self.dice.one_of("at-least", "newer-than"),
            )
            request = replace(request, query=request.query | {name: known.text})
            is_unchanged = name == "newer-than" and known is current.version
        is_unchanged |= preconditions.fails_if_none_match(current)
        response = self.check_request(None, request, 304 if is_unchanged else 200)
        self._check_served(request, response, level)
        self._check_value(expected, response, has_body=request.method == "GET" and not is_unchanged)

    @step(weight=3)
    def request_with_a_date(self) -> None:
        """A date never gives 304. A request that depends on one is refused, unless an ETag condition overrides it."""
        key = self.key()
        if not self.model.current(key) or not self.model.may("read", key):
            return
        path = f"/v1/kv/{key}"
        date = formatdate(self.environment.now() + self.dice.one_of(-100, 0, 0, 100), usegmt=True)
        has_etag = self.dice.chance(0.25)
        response = self.check_request(None, Request("GET", path, headers={"If-Modified-Since": date}), 200)
        require("Last-Modified" not in response.headers, "a value has a date", response.headers)
        operation = self.dice.one_of(Operation("get", key), Operation("delete", key), Operation("put", key, b"1"))
        headers = {"If-Unmodified-Since": date, "If-Match": "*" if has_etag else None}
        request = Request(METHODS[operation.kind], path, headers=headers, body=operation.value)
        if not has_etag:
            self.check_request(Refused("BadRequest", *["NotAllowed"] * bool(self.caller.token)), request)
        else:
            result = self.predict(lambda: self.model.transact([operation]))
            self.check_request(result if isinstance(result, Refused) else None, request)

    @step(weight=2)
    def request_with_an_unsupported_header(self) -> None:
        """The audit then shows that nothing was written."""
        document = {"operations": [{"op": "put", "key": self.key(), "value": "unsupported"}]}
        request = json_request("POST", self.dice.one_of("/v1/batch", "/v1/txn"), document)
        header = self.dice.one_of({"If-Match": "*"}, {"If-None-Match": "*"}, {"KV-Lock-Token": "0" * 48})
        self.check_request(
            Refused("BadRequest", *["NotAllowed"] * bool(self.caller.token)), request.with_headers(header)
        )

    def _check_value(self, expected: dict[str, Any], response: Response, *, has_body: bool) -> None:
        headers = response.headers
        self.compare("the body of a read", expected["value"] if has_body else b"", response.body)
        self.compare("the ETag of a read", str(ETag(expected["version"])), headers.get("ETag"))
        expires_in = headers.get("KV-Expires-In")
        self.compare("KV-Expires-In", expected["expires_in"], expires_in and float(expires_in))
        if response.status == 200:
            self.compare("Content-Type", expected["content_type"], headers.get("Content-Type"))
            self.compare("Content-Length", str(len(expected["value"])), headers.get("Content-Length"))

    @step(weight=5)
    def transaction_request(self) -> None:
        key = self.key()
        for condition in ("exists", "absent"):
            self._check_transaction([Operation("compare", key, condition=condition), Operation("get", key)])
        self._check_transaction([*map(expressible, self.draw_transaction())])

    def _check_transaction(self, steps: list[Operation]) -> None:
        changes = [each for each in steps if each.kind != "compare"]
        expected = self.predict(
            lambda: {"results": [*map(self._result_fields, changes, self.model.transact(steps), strict=False)]}
        )
        request = json_request("POST", "/v1/txn", documents.transaction_json(self.dice, steps))
        problem = self.check_write(expected, request).json
        if isinstance(expected, Refused) and "key" in expected.attributes:
            index = problem.compare if problem.operation is None else len(steps) - len(changes) + problem.operation
            require(index is not None and steps[index].key == problem.key, "an error has a wrong index", problem)

    @step(weight=4)
    def batch_request(self) -> None:
        keys, kinds = [self.key() for _ in range(3)], ("get", "get", "put", "put", "delete", "incr", "append")
        batch = [self.operation(*kinds, key=self.dice.choice(keys)) for _ in range(self.dice.randint(1, 5))]
        batch = [expressible(replace(each, keep_ttl=False, fence=None)) for each in batch]
        document = {"operations": [documents.operation_json(self.dice, each) for each in batch]}
        expected = self.model.batch(batch)
        results = self.check_write({}, json_request("POST", "/v1/batch", document)).json.results
        self.compare("the keys of a batch", [each.key for each in batch], [each.key for each in results])
        for operation, wanted, result in zip(batch, expected, results, strict=True):
            if wanted is None or isinstance(wanted, Refused):
                self.check_problem("a batch", wanted or Refused("Absent"), result)
                self.compare("the outcome in a batch", "not-applied" if operation.writes else "none", result.outcome)
            else:
                self.compare("a batch", result_fields(operation, wanted) | {"status": 200}, result)
