"""Idempotency-Key: the same request again gets the first answer, and changes nothing more.

For writes of one key and for transactions the answer is committed with the write (edits.py), so a repetition always
learns what became of it. All else is `remembered`: a note is made before it runs, and its answer is put there after. If
its node dies in between it is not run again either, and stays unknown.
"""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import Awaitable, Callable
from hashlib import blake2b
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import replace

from kvstore.checks import bad
from kvstore.cluster import requests
from kvstore.cluster.levels import Level
from kvstore.cluster.protocol.intents import DECISION_TYPE, VERDICT_KEPT_MS
from kvstore.cluster.protocol.room import REGISTER
from kvstore.cluster.transactions.outcomes import Once
from kvstore.errors import KvstoreError
from kvstore.http.access import secret_in
from kvstore.http.answers import Answer, Problem, problem_of
from kvstore.http.backend import outcome_of
from kvstore.http.conditions import IDEMPOTENCY_KEY, IF_ABSENT
from kvstore.http.dispatch import Visit

REPLAYED = "Idempotent-Replayed: true\r\n"
ASK_AGAIN = "It may be applied, now or later: send the same again, with the same Idempotency-Key, to find out."
LOOK_S = 0.05
_KEY = re.compile("[ -~]{1,255}")
_WORTH_ANOTHER_TRY = (401, 503, 507)

Serve = Callable[[Visit], Awaitable[Answer]]


def once_of(visit: Visit, asked: object) -> Once | None:
    """asked: all that the request means. Keys are each token's own. Raises BadRequest."""
    keys = visit.head.headers.getall(IDEMPOTENCY_KEY, ())
    if not keys and not visit.choice.idempotency:
        return None
    if len(keys) != 1 or not _KEY.fullmatch(key := keys[0].strip('"')):
        raise bad(IDEMPOTENCY_KEY, "give one, of 1 to 255 ASCII characters, such as a UUID")
    is_unique = visit.choice.idempotency == "auto"
    # By the token as it is sent, not by its name: nodes that don't ask for tokens yet must come to the same.
    name = msgpack.encode((key, secret_in(visit.head.headers.get("Authorization", ""))))
    return Once(name, blake2b(msgpack.encode(asked), digest_size=16).digest(), is_unique)


def reused() -> Problem:
    """Of a key that came with another request before."""
    detail = "This Idempotency-Key came with another request, and nothing was done. Give each request one of its own."
    return Problem("idempotency-key-reused", detail)


class _Note(Struct, array_like=True):
    """What is kept of a request; without a status while it runs."""

    fingerprint: bytes
    status: int = 0
    headers: str = ""
    packed_body: bytes = b""


def remembered(serve: Serve, body_bytes_max: int) -> Serve:
    """The same, at most once for each Idempotency-Key."""

    async def serve_once(visit: Visit) -> Answer:
        head = visit.head
        if IDEMPOTENCY_KEY not in head.headers or head.method in ("GET", "HEAD"):
            return await serve(visit)
        visit.body = await visit.read(body_bytes_max)
        target = head.method, head.raw_path.partition("?")[0], head.headers.get("KV-Lock-Token")
        once = once_of(
            visit, (ascii(target), replace(visit.choice, timeout_s=0, reads_needed=0, writes_needed=0), visit.body)
        )
        assert once is not None
        memory = _Memory(visit, once)
        return await memory.claim() or await memory.keep(serve)

    return serve_once


class _Memory:
    """The note of one request."""

    def __init__(self, visit: Visit, once: Once) -> None:
        self._visit, self._fingerprint, self._backend = visit, once.fingerprint, visit.service.backend
        self._key = REGISTER + b"answer/" + blake2b(once.name, digest_size=16).hexdigest().encode()
        self._terms = Level.STRONG, visit.service.view.topology.majority, visit.choice.timeout_s

    async def claim(self) -> Answer | None:
        """The first answer; None where this request is the first. Raises Problem."""
        visit, running = self._visit, _Note(self._fingerprint)
        while isinstance(claimed := await self._write(running, IF_ABSENT), requests.Conflict):
            found = await outcome_of(self._backend.begin_read, requests.ReadRequest(self._key, *self._terms))
            is_there = isinstance(found, requests.Found) and found.record is not None and found.record.value
            note = msgpack.decode(found.record.value, type=_Note) if is_there else running
            if note.fingerprint != self._fingerprint:
                raise reused()
            if note.status:
                return Answer(note.status, note.headers + REPLAYED, zlib.decompress(note.packed_body))
            visit.has_waited = True
            if asyncio.get_running_loop().time() > visit.started_s + visit.choice.timeout_s:
                detail = (
                    "The first request with this Idempotency-Key still runs, or its node has died. It may be applied."
                )
                raise Problem("outcome-unknown", detail, outcome="unknown")
            await asyncio.sleep(LOOK_S)
        if isinstance(claimed, requests.Unknown):  # of the note: the request itself was not begun
            claimed = requests.Unavailable(claimed.needed, claimed.got, claimed.replicas)
        if not isinstance(claimed, requests.Written):
            raise problem_of(claimed, "changed")
        return None

    async def keep(self, serve: Serve) -> Answer:
        """Runs it."""
        try:
            answer = await serve(self._visit)
        except KvstoreError as refusal:
            answer = self._visit.failed(refusal)
        except ConnectionError:  # its client has gone, and what was granted is given back
            await self._write(None)
            raise
        note = _Note(self._fingerprint, answer.status, answer.headers, zlib.compress(answer.body, 1))
        await self._write(None if answer.status in _WORTH_ANOTHER_TRY else note)
        return answer

    async def _write(self, note: _Note | None, condition: requests.Condition = requests.ALWAYS) -> Any:
        value, kind = (None, "") if note is None else (msgpack.encode(note), DECISION_TYPE)
        write = requests.WriteRequest(self._key, value, kind, *self._terms, condition, VERDICT_KEPT_MS)
        return await outcome_of(self._backend.begin_write, write)
