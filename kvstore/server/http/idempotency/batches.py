"""Idempotency-Key: the same request again gets the first answer, and changes nothing more.

For writes of one key and for transactions the answer is committed with the write (edits.py), so a repetition always
learns what became of it. All else is `remembered`: a note is made before it runs, and its answer is put there after. If
its node dies in between it is not run again either, and stays unknown.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import zlib
from functools import partial
from hashlib import blake2b
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import replace

from kvstore.api import request_ids
from kvstore.api.idempotency import legacy
from kvstore.api.idempotency.fingerprints import FingerprintMatch, Fingerprints, http_request_fingerprint
from kvstore.api.paths import BATCH, GETSET, LISTING, RANDOM_KEY
from kvstore.api.validation import bad
from kvstore.cluster.model import requests
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import OUTCOME_RETENTION_MS, TXN_RECORD_TYPE
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.transactions.outcomes import Once
from kvstore.errors import KvstoreError
from kvstore.server.http.access.authorization import secret_from_authorization
from kvstore.server.http.backend import MemberState, await_outcome
from kvstore.server.http.idempotency.replays import Serve, read_record
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY, IF_ABSENT
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import REPLAYED, Problem, Response, failure_problem, idempotency_key_reused
from kvstore.storage.request_log import RequestId

ASK_AGAIN = "It may be applied, now or later: send the same again, with the same Idempotency-Key, to find out."
KEPT = " This answer is kept for its idempotency key: to have the request run again, give it another."
LOOK_S = 0.05
INSIST_S = 0.25
"""Between two looks at a note, and between two tries to end one."""
_KEY = re.compile("[ -~]{1,255}")
_WORTH_ANOTHER_TRY = (401, 503, 507)
_NO_FINGERPRINTS = Fingerprints(b"", b"")


def has_key(visit: RequestContext) -> bool:
    """Return whether the request has an idempotency key, or says that it has one."""
    return IDEMPOTENCY_KEY in visit.request.headers or bool(visit.params.idempotency)


def once_of(visit: RequestContext, request: Fingerprints = _NO_FINGERPRINTS) -> Once:
    """Identify a request that has an idempotency key. Each token has its own keys. Raises BadRequest."""
    keys = visit.request.headers.getall(IDEMPOTENCY_KEY, ())
    if len(keys) != 1 or not _KEY.fullmatch(key := keys[0].strip('"')):
        raise bad(IDEMPOTENCY_KEY, "give one, of 1 to 255 ASCII characters, such as a UUID")
    is_unique = visit.params.idempotency == "auto" or key.startswith(RANDOM_KEY)
    # By the token as it is sent, not by its name: nodes that don't ask for tokens yet must come to the same.
    secret = secret_from_authorization(visit.request.headers.get("Authorization", ""))
    if visit.request.raw_path.startswith(GETSET) and request_ids.parse(key, 0) is not None:
        secret = ""  # A request id does not depend on the token, so its retry may come with a renewed one.
    name = msgpack.encode((key, secret))
    return Once(name, request.legacy, is_unique, request.versioned)


def request_id_of(visit: RequestContext, operation: bytes, value: bytes | None = None) -> RequestId | None:
    """Return the request id of a single-key write whose Idempotency-Key is one. Raises BadRequest.

    Such a write is strong, and its result is kept in the key's own request log instead of an idempotency record.
    """
    key = visit.request.headers.get(IDEMPOTENCY_KEY, "").strip('"')
    if (request := request_ids.parse(key, zlib.crc32(value or b"", zlib.crc32(operation)))) is None:
        return None
    view = visit.service.view
    if visit.params.level is not Level.STRONG:
        refuse_weak_auto(visit)
        visit.params = visit.params.at_strong_level(view.topology.majority)
    if not view.supports_request_ids():
        raise bad("idempotency", "a member runs an older release, which has no request logs; use another key")
    return request


def refuse_weak_auto(visit: RequestContext) -> None:
    """To be remembered takes a majority, which nobody has asked for there. Raises BadRequest."""
    if visit.params.idempotency in ("auto", request_ids.LOGGED) and visit.params.level is not Level.STRONG:
        raise bad("idempotency", "only strong writes are remembered; send it without")


def _still_running() -> Problem:
    detail = "The first request with this Idempotency-Key still runs, or its node has died. It may be applied."
    return Problem("outcome-unknown", detail, outcome="unknown")


class _Note(Struct, array_like=True):
    """What is kept of a request; without a status while it runs."""

    fingerprint: bytes
    run: bytes
    """Eight bytes that who runs it has drawn by chance, and then his slot in two, unless he is of an older version."""
    status: int = 0
    headers: str = ""
    packed_body: bytes = b""
    versioned_fingerprint: bytes = b""
    """Empty in a note of an older release, which compares only `fingerprint` and ignores this field."""


def remembered(serve: Serve, body_bytes_max: int) -> Serve:
    """The same, at most once for each Idempotency-Key."""

    async def serve_once(visit: RequestContext) -> Response:
        if not has_key(visit) or visit.request.method in ("GET", "HEAD"):
            return await serve(visit)
        visit.body = await visit.read_body(body_bytes_max)
        refuse_weak_auto(visit)
        memory = _Memory(visit, _fingerprints_of(visit, visit.body))
        if visit.is_replay_only:
            return await memory.replay()
        if visit.request.raw_path.startswith(BATCH):  # only a batch records a large response, which a retry loads
            await visit.service.budget.reserve_key(visit, memory.key)
        return await memory.claim() or await memory.keep(serve)

    return serve_once


def _fingerprints_of(visit: RequestContext, body: bytes) -> Fingerprints:
    head = visit.request
    choice = visit.params
    path = head.raw_path.partition("?")[0]
    page = (choice.prefix, choice.after, choice.limit, choice.all) if path == LISTING else None
    request = legacy.HttpRequest(head.method, path, head.headers.get("KV-Lock-Token"), page, body)
    at_level = partial(legacy.cluster_request, request)
    return Fingerprints(
        http_request_fingerprint(request), at_level(choice.level.value), lambda: map(at_level, legacy.LEVELS)
    )


class _Memory:
    """The note of one request."""

    def __init__(self, visit: RequestContext, request: Fingerprints) -> None:
        self._visit = visit
        self._request = request
        self._backend = visit.service.backend
        self.key = REGISTER_PREFIX + b"answer/" + blake2b(once_of(visit).name, digest_size=16).hexdigest().encode()
        visit.traced_keys = (self.key,)
        run = secrets.token_bytes(8) + b"".join(self._node_ids("self"))
        self._running = _Note(request.legacy, run, versioned_fingerprint=request.versioned)
        self._terms = Level.STRONG, visit.service.view.topology.majority, visit.params.timeout_s

    async def replay(self) -> Response:
        """Return the first response without claiming the key. Raises Problem, NoRecord or Unreadable."""
        record = (await read_record(self._visit, self.key)).record
        assert record is not None
        self._visit.has_idempotency_record = self._visit.is_fingerprint_compared = True
        if (answer := self._response_in(msgpack.decode(record.value or b"", type=_Note))) is None:
            raise _still_running()
        return answer

    def _response_in(self, note: _Note) -> Response | None:
        """Return the recorded response, or None while the first request runs. Raises Problem for another request."""
        if self._request.match(note.versioned_fingerprint, note.fingerprint) is not FingerprintMatch.SAME:
            raise idempotency_key_reused()
        return (
            Response(note.status, note.headers + REPLAYED, zlib.decompress(note.packed_body)) if note.status else None
        )

    async def claim(self) -> Response | None:
        """The first answer; None where this request is the first. Raises Problem."""
        visit = self._visit
        running = self._running
        while isinstance(claimed := await self._write(running, IF_ABSENT), requests.Conflict):
            gone = self._node_ids("down")
            note = (await self._read())[0] or running
            if (answer := self._response_in(note)) is not None:
                return answer
            visit.has_waited = True
            if note.run[8:] in gone:
                detail = (
                    "The node that ran the first request with this Idempotency-Key is out of reach. It may be applied, "
                    "in part or whole: read before you repeat it under another key."
                )
                raise Problem("outcome-unknown", detail, outcome="unknown", interrupted=True)
            if asyncio.get_running_loop().time() > visit.started_s + visit.params.timeout_s:
                raise _still_running()
            await asyncio.sleep(LOOK_S)
        if isinstance(claimed, requests.Unknown):  # of the note: the request itself was not begun
            self._end(None, None)
            claimed = requests.ReplicasUnavailable(claimed.needed, claimed.got, claimed.replicas)
        if not isinstance(claimed, requests.WriteOk):
            if visit.params.idempotency == "auto" and not isinstance(claimed, requests.NodeOverloaded):
                raise bad("idempotency", "it can't be remembered now, while its keys may be in reach; send it without")
            raise failure_problem(claimed, "changed")
        self._claimed = requests.Condition(requests.ConditionKind.IF_VERSION, claimed.version)
        return None

    async def keep(self, serve: Serve) -> Response:
        """Runs it."""
        has_timed_out = False
        try:
            answer = await serve(self._visit)
        except KvstoreError as refusal:
            has_timed_out = refusal.code == "timeout"  # of a read, before anything was changed
            if refusal.code == "outcome-unknown":
                refusal.detail += KEPT
            answer = self._visit.error_response(refusal)
        except ConnectionError:  # its client has gone, and what was granted is given back
            self._end(None, self._claimed)
            raise
        note = replace(
            self._running, status=answer.status, headers=answer.headers, packed_body=zlib.compress(answer.body, 1)
        )
        ending = self._end(None if has_timed_out or answer.status in _WORTH_ANOTHER_TRY else note, self._claimed)
        await asyncio.wait([ending], timeout=self._visit.params.timeout_s)
        return answer

    def _end(self, note: _Note | None, condition: requests.Condition | None) -> asyncio.Task[None]:
        """Puts that in the place of our running note, however long it takes: until then repetitions learn nothing."""

        async def insist(condition: requests.Condition | None) -> None:
            now_s = asyncio.get_running_loop().time
            until_s = now_s() + OUTCOME_RETENTION_MS / 1000
            while condition is None or not isinstance(await self._write(note, condition), requests.WriteOk):
                await asyncio.sleep(INSIST_S)
                found, condition = await self._read()
                if found not in (None, self._running) or now_s() > until_s:
                    return

        return self._visit.service.tasks.spawn(insist(condition), "note an answer")

    def _node_ids(self, state: MemberState) -> list[bytes]:
        return [one.node_id.to_bytes(2) for one in self._visit.service.view.members if one.state == state]

    async def _read(self) -> tuple[_Note | None, requests.Condition | None]:
        """The note, and the condition that it is still so; no condition where it can't be read."""
        found = await await_outcome(self._backend.begin_read, requests.ReadRequest(self.key, *self._terms))
        if not isinstance(found, requests.ReadOk):
            return None, None
        if found.record is None or found.record.value is None:
            return None, IF_ABSENT
        still = requests.Condition(requests.ConditionKind.IF_VERSION, found.record.version)
        return msgpack.decode(found.record.value, type=_Note), still

    async def _write(self, note: _Note | None, condition: requests.Condition) -> Any:
        value, kind = (None, "") if note is None else (msgpack.encode(note), TXN_RECORD_TYPE)
        write = requests.WriteRequest(self.key, value, kind, *self._terms, condition, OUTCOME_RETENTION_MS)
        return await await_outcome(self._backend.begin_write, write)
