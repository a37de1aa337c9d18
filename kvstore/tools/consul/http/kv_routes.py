"""The routes /v1/kv/KEY and /v1/txn."""

from typing import Annotated, Any

import msgspec
from aiohttp import web

from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.http import parsing, responses
from kvstore.tools.consul.http.queries import EMPTY_INDEX, Queries, Query, Result, digest_index
from kvstore.tools.consul.http.watches import Scope
from kvstore.tools.consul.store.entries import UINT64_MAX, KeyEntry
from kvstore.tools.consul.store.operations import WRITE_VERBS, InvalidSession, Operation
from kvstore.tools.consul.store.reader import Reader
from kvstore.tools.consul.store.writer import Writer
from kvstore.values import Consistency

TXN_OPERATIONS_MAX = 64
"""Consul's limit."""


class _KeyOperation(msgspec.Struct, forbid_unknown_fields=True):
    verb: str = ""
    key: str = ""
    value: str | list[Annotated[int, msgspec.Meta(ge=0, le=255)]] = ""
    flags: Annotated[int, msgspec.Meta(ge=0)] = 0
    index: Annotated[int, msgspec.Meta(ge=0)] = 0
    session: Annotated[str, msgspec.Meta(max_length=256)] = ""
    namespace: str = ""
    partition: str = ""


class _TxnOperation(msgspec.Struct, forbid_unknown_fields=True):
    kv: _KeyOperation | None = None
    node: Any = None
    service: Any = None
    check: Any = None


class KeyRoutes:
    def __init__(self, reader: Reader, writer: Writer, queries: Queries) -> None:
        self._reader = reader
        self._writer = writer
        self._queries = queries

    async def get(self, request: web.Request, key: str) -> web.Response:
        """Return a key, the keys with a prefix, or their names."""
        is_pretty = "pretty" in request.query
        form = next((name for name in ("keys", "recurse", "raw") if name in request.query), "json")
        is_listing = form in ("keys", "recurse")
        # Consul still accepts the misspelled name from its first releases.
        separator = request.query.get("separator", request.query.get("seperator", "")) if form == "keys" else ""
        if not is_listing:
            _require_key(key)

        async def read_key(consistency: Consistency) -> Result:
            if (entry := await self._reader.get(key, consistency)) is None:
                return Result(EMPTY_INDEX, status=404)
            index = entry.modify_index or EMPTY_INDEX
            if form == "raw":
                return Result(index, entry.value, content_type=responses.TEXT)
            return Result(index, responses.encode_json([responses.entry_json(entry)], is_pretty))

        async def read_listing(consistency: Consistency) -> Result:
            entries = await self._reader.listing(key, separator, form == "recurse", consistency)
            index = digest_index(part for entry in entries for part in (entry.key, entry.version))
            if not entries and (key or form == "recurse"):
                return Result(index, status=404)
            if form == "keys":
                return Result(index, responses.encode_json([entry.key for entry in entries], is_pretty))
            objects = [responses.entry_json(KeyEntry.from_stored(entry)) for entry in entries]
            return Result(index, responses.encode_json(objects, is_pretty))

        query = Query(Scope(key, is_listing), (form, separator, is_pretty), read_listing if is_listing else read_key)
        return await self._queries.respond(request, query)

    async def put(self, request: web.Request, key: str) -> web.Response:
        """Write, acquire or release a key."""
        _require_key(key)
        parsing.refuse_conflicting(request, "cas", "acquire", "release")
        verbs = {"cas": "cas", "acquire": "lock", "release": "unlock"}
        verb = next((verb for name, verb in verbs.items() if name in request.query), "set")
        session = request.query.get("acquire", request.query.get("release", "")).lower()
        flags, index = parsing.uint_parameter(request, "flags"), parsing.uint_parameter(request, "cas")
        return await self._write(request, Operation(verb, key, await parsing.read_body(request), flags, index, session))

    async def delete(self, request: web.Request, key: str) -> web.Response:
        """Delete a key, or all keys with a prefix."""
        parsing.refuse_conflicting(request, "cas", "recurse")
        if "recurse" in request.query:
            await self._reader.delete_prefix(key)
            return responses.json_response(request, True)
        _require_key(key)
        verb = "delete-cas" if "cas" in request.query else "delete"
        return await self._write(request, Operation(verb, key, index=parsing.uint_parameter(request, "cas")))

    async def txn(self, request: web.Request, _: str) -> web.Response:
        body = (await parsing.read_body(request)).strip()
        steps = [] if body == b"null" else parsing.decode_json(body, list[_TxnOperation])  # Go sends no list as null.
        if len(steps) > TXN_OPERATIONS_MAX:
            raise GatewayError(413, f"Transaction contains too many operations ({len(steps)} > {TXN_OPERATIONS_MAX})")
        operations = [operation for step in steps if (operation := _operation_of(step)) is not None]
        is_read_only = not any(operation.verb in WRITE_VERBS for operation in operations)
        if is_read_only:
            parsing.refuse_conflicting(request, "stale", "consistent")
        draft = await self._writer.run(operations)
        errors = [{"OpIndex": position, "What": str(failure)} for position, failure in draft.failures.items()]
        results = [{"KV": responses.entry_json(entry)} for entry in draft.results]
        outcome: dict[str, Any] = {"Results": None if errors else results, "Errors": errors or None}
        headers = {}
        if is_read_only:
            outcome |= {"Index": 0, "LastContact": 0, "KnownLeader": True, "ConsistencyLevel": ""}
            headers = {"X-Consul-KnownLeader": "true", "X-Consul-LastContact": "0"}
        return responses.json_response(request, outcome, 409 if errors else 200, headers)

    async def _write(self, request: web.Request, operation: Operation) -> web.Response:
        failure = (await self._writer.run([operation])).failures.get(0)
        if isinstance(failure, InvalidSession):
            raise GatewayError(500, str(failure))
        return responses.json_response(request, failure is None)


def _require_key(key: str) -> None:
    if not key:
        raise GatewayError(400, "Missing key name")


def _operation_of(step: _TxnOperation) -> Operation | None:
    """Convert an operation of a transaction, or raise GatewayError if the gateway cannot run it."""
    if (step.node, step.service, step.check) != (None, None, None):
        reason = "a transaction can contain only KV operations, because the gateway has no service catalog"
        raise GatewayError(501, f"Not supported: {reason}. Nothing was written.")
    if (kv := step.kv) is None:
        return None
    if kv.verb in ("get-tree", "delete-tree"):
        reason = f"{kv.verb} cannot be atomic, because kvstore cannot keep new keys out of a prefix"
        raise GatewayError(501, f"Not supported: {reason}. Use /v1/kv with `recurse`. Nothing was written.")
    if not {kv.namespace, kv.partition} <= {"", "default"}:
        raise GatewayError(400, "Not supported: the gateway has no namespaces or partitions. Nothing was written.")
    if max(kv.flags, kv.index) > UINT64_MAX:
        raise GatewayError(400, f"Failed to parse body: Flags and Index must not exceed {UINT64_MAX}.")
    return Operation(kv.verb, kv.key, parsing.json_bytes(kv.value), kv.flags, kv.index, kv.session.lower())
