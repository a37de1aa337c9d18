"""Makes an attempt through a Python client, a command or the HTTP API, and returns the result in one form."""

import json
import re
from base64 import b64decode, b64encode
from dataclasses import replace
from typing import Any, NamedTuple
from urllib.parse import urlencode

import kvstore
from kvstore.cluster.model.sessions import KEYS_MAX, SessionVersions
from tests.specification.comparison import require
from tests.specification.rules import documents
from tests.specification.rules.commands.base import flags
from tests.specification.rules.http.base import HttpClient, Request, json_request
from tests.specification.rules.operations import arguments, for_client
from tests.specification.rules.quorums.calls import RANGE_METHODS, Attempt

TIMEOUT = "250ms"
"""A client retries for this long if too few replicas are up."""
COMMANDS_WITH_RECEIPTS = ("get", "put", "delete", "list")


class Result(NamedTuple):
    error: str | int | None = None
    """The error code, or else the exit code of a command or the status of a HEAD request."""
    needed: int | None = None
    """The number that the error names."""
    receipt: dict[str, Any] | None = None
    """None if the call failed, or returns no receipt."""


def full_session() -> str:
    session = SessionVersions()
    for number in range(KEYS_MAX):
        session.reserve(b"other/%d" % number)
    return str(session)


def parse_receipt(text: str) -> dict[str, Any]:
    fields = re.findall(r"\b(consistency|n|needed|acks)=(\w+)", text)
    return {name: int(value) if value.isdigit() else value for name, value in fields}


class Senders(HttpClient):
    def make_attempt(self, attempt: Attempt) -> Result:
        senders = {"HTTP": self._over_http, "command": self._as_command}
        return senders.get(attempt.call.interface, self._in_python)(attempt)

    def _version_of(self, attempt: Attempt) -> str:
        return self.model.current(attempt.operations[0].key).version.text

    # -- Python ----------------------------------------------------------------------------------------------------

    def _in_python(self, attempt: Attempt) -> Result:
        call, options = attempt.call, attempt.options | {"timeout": TIMEOUT}
        self.become(self.caller._replace(is_sync=not call.interface.startswith("Async")))
        caller = self.client
        if call.feature == "a full session":  # It has no room to note the change that the read must follow.
            options["at_least"] = self.succeed(caller.append, attempt.operations[0].key, b"", consistency="weak")
            caller = caller.session(full_session())
        elif call.interface.endswith("Session"):
            caller = caller.session()
        elif call.feature == "at_least":
            options["at_least"] = self._version_of(attempt)
        elif call.feature == "an idempotency key":
            options["idempotency_key"] = attempt.prefix
        elif call.feature == "a snapshot":
            options["snapshot"] = True
        result = self.call(getattr(caller, call.method), **_python_arguments(attempt), **options)
        if call.method == "pages" and not isinstance(result, Exception):
            result = self.call(result.next_page)
        if isinstance(result, list | dict):
            results = [*result.values()] if isinstance(result, dict) else result
            require(len(results) == call.keys, f"{call} has the wrong number of results", result)
            result = next((each for each in results if isinstance(each, Exception)), results[0])
        if isinstance(result, kvstore.KvstoreError):
            return Result(result.code, result.fields.get("needed"))
        require(call.operation.writes or result, f"{call} has not found its key", result)
        if not isinstance(result, kvstore.Value | kvstore.Written):
            return Result()
        receipt = result.receipt
        return Result(
            receipt={"consistency": receipt.level, "n": receipt.n, "needed": receipt.needed, "acks": receipt.acks}
        )

    # -- commands --------------------------------------------------------------------------------------------------

    def _as_command(self, attempt: Attempt) -> Result:
        call, (operation, *_) = attempt.call, attempt.operations
        inputs: dict[str, Any] = {}
        if call.method in RANGE_METHODS:
            line = ["delete", "--prefix"] if call.method == "delete_prefix" else [call.method]
            line += [attempt.prefix, *flags(snapshot=call.feature == "a snapshot")]
        elif call.method == "txn":
            line, inputs = ["txn"], {"stdin": json.dumps(self._body(attempt)).encode()}
        elif call.method == "trace":
            line = ["trace", operation.key, *flags(write=operation.value and operation.value.decode())]
        else:
            line = [call.method, operation.key, *flags(**documents.settings(self.dice, operation))]
            line += [operation.value.decode()] if operation.value else []
        if attempt.count is not None and call.feature == "a variable":
            inputs[f"KVSTORE_{call.parameter.upper()}"] = str(attempt.count)
        elif attempt.count is not None:
            line += [f"-{call.parameter}", attempt.count]
        has_receipt = call.method in COMMANDS_WITH_RECEIPTS
        line += flags(consistency=attempt.level, timeout=TIMEOUT, receipt=has_receipt)
        result = self.command(*line, code=None, **inputs)
        return (
            Result(result.code)
            if result.code
            else Result(receipt=parse_receipt(result.errors) if has_receipt else None)
        )

    # -- HTTP ------------------------------------------------------------------------------------------------------

    def _over_http(self, attempt: Attempt) -> Result:
        request = self._request(attempt)
        request = replace(request, query=request.query | attempt.options | {"timeout": TIMEOUT})
        if attempt.call.feature == "a waiting change":
            self.check_request(
                None, Request("POST", f"/v1/append/{attempt.operations[0].key}", {"consistency": "weak"})
            )
        if attempt.call.feature == "/v1/calls":
            status, receipt, body = self._send_as_call(request)
        else:
            status, headers, body = self.send(request)
            receipt = headers.get("KV-Receipt", "")
        if status < 400 and attempt.call.method == "batch":
            worst = max(json.loads(body)["results"], key=lambda each: each["status"])
            status, body, receipt = worst["status"], json.dumps(worst), f"{receipt}, acks={worst.get('acks')}"
        if status < 400:
            return Result(receipt=None if attempt.call.feature == "r" else parse_receipt(receipt))
        problem = json.loads(body) if body else {"code": status}
        return Result(problem["code"], problem.get("needed"))

    def _request(self, attempt: Attempt) -> Request:
        call, (operation, *_) = attempt.call, attempt.operations
        method, path = call.route.replace("{key}", operation.key).split()
        if call.method in RANGE_METHODS:
            return Request(method, path, {"prefix": attempt.prefix, "snapshot": call.feature == "a snapshot"})
        if call.method in ("batch", "txn"):
            return json_request(method, path, self._body(attempt))
        query = {
            "ttl": documents.duration(self.dice, operation.ttl),
            "keep-ttl": operation.keep_ttl,
            "at-least": self._version_of(attempt) if call.feature == "at_least" else None,
        }
        headers = {
            "Content-Type": "application/merge-patch+json" if call.method == "patch" else operation.content_type,
            "If-Match": operation.condition and "*",
            "KV-Fence": operation.fence and documents.fence_header(operation.fence),
            "KV-Session": full_session() if call.feature == "a full session" else None,
            "Idempotency-Key": attempt.prefix if call.feature == "an idempotency key" else None,
        }
        return Request(method, path, documents.present(**query), documents.present(**headers), operation.value)

    def _body(self, attempt: Attempt) -> dict[str, Any]:
        return {"operations": [documents.operation_json(self.dice, each) for each in attempt.operations]}

    def _send_as_call(self, request: Request) -> tuple[int, str, bytes]:
        """Send a request inside POST /v1/calls, and return its status, its receipt and its body."""
        target, body = f"{request.path}?{urlencode(request.query)}", b64encode(request.body or b"").decode()
        response = self.send(json_request("POST", "/v1/calls", [[request.method, target, request.headers, body]]))
        _, status, headers, body = json.loads(response.body)
        return status, headers.partition("KV-Receipt: ")[2].partition("\r\n")[0], b64decode(body)


def _python_arguments(attempt: Attempt) -> dict[str, Any]:
    operations = attempt.operations
    key, method = operations[0].key, attempt.call.method
    match method:
        case "batch" | "txn":
            return {"operations": [*map(for_client, operations)]}
        case "get_many":
            return {"keys": [each.key for each in operations]}
        case "put_many":
            return {"values": {each.key: each.value for each in operations}}
        case "put_json":
            return {"key": key, "data": json.loads(operations[0].value)}
        case _:
            return {"prefix": attempt.prefix} if method in RANGE_METHODS else arguments(operations[0])
