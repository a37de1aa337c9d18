"""/v1/snapshots and /v1/restore: what `kvstore backup` and `kvstore restore` ask."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

from msgspec import Meta, MsgspecError, Struct

from kvstore.api import validation
from kvstore.api.limits import BATCH_BYTES_MAX
from kvstore.api.snapshot_pages import Page
from kvstore.cluster.model.intents import TXN_RECORD_PREFIX, txn_record_of
from kvstore.cluster.model.keys import KEY_BYTES_MAX, REGISTER_PREFIX, TOKENS_KEY
from kvstore.cluster.model.locks.register import NotChanged, RegisterError
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker, SnapshotEntry
from kvstore.cluster.snapshots.errors import Refusal, TooFew
from kvstore.cluster.snapshots.restore import LOCKS, STEP_S, VOTES, Part
from kvstore.cluster.snapshots.service import Gone
from kvstore.server.auth import tokens
from kvstore.server.auth.rights import Right
from kvstore.server.http.parsing.bodies import decode_json, decode_strictly
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import Problem, Response, json_response
from kvstore.storage.record import Record

PLACE_BYTES_MAX = 4 * KEY_BYTES_MAX
REGISTERS = ((Right.LOCK, "locks and votes", (LOCKS, VOTES, RESTORE_KEY)), (Right.ADMIN, "tokens", (TOKENS_KEY,)))
"""Those that are worth keeping, and who may see them."""


class _Place(Struct, forbid_unknown_fields=True):
    after: Annotated[bytes, Meta(max_length=KEY_BYTES_MAX)] = b""


async def take(visit: RequestContext) -> Response:
    """POST /v1/snapshots."""
    await visit.read_body(PLACE_BYTES_MAX)
    with _reading():
        return json_response(await visit.service.backend.snapshots.take(), 201)


async def read(visit: RequestContext) -> Response:
    """POST of one: its next page."""
    place = await visit.read_json(PLACE_BYTES_MAX, lambda body: decode_strictly(body, _Place))
    visit.has_waited = True
    with _reading():
        page, absent = await visit.service.backend.snapshots.page(visit.name, place.after)
    lacks = [f"weak writes that only {name} had, which did not take part" for name in absent]
    if (mark := page.records.get(RESTORE_KEY)) and not RestoreMarker.decode(mark.value).is_done:
        lacks.append("the keys that an unfinished restore had not written yet")
    shown: tuple[bytes, ...] = ()
    for right, what, prefixes in REGISTERS:
        if visit.caller.rights.allow(right, b""):
            shown += prefixes
        elif any(key.startswith(prefixes) for key in page.records):
            lacks.append(f"{what}, for which its token needs `--allow {right}`")
    entries = [
        SnapshotEntry.from_record(key, record) for key, record in page.records.items() if _is_shown(key, record, shown)
    ]
    return json_response(Page(entries, page.last, sum(one.value is not None for one in page.records.values()), lacks))


def _is_shown(key: bytes, record: Record, registers: tuple[bytes, ...]) -> bool:
    if not key.startswith(REGISTER_PREFIX):
        return record.value is not None or record.fences is not None
    return txn_record_of(record).has_open_intents if key.startswith(TXN_RECORD_PREFIX) else key.startswith(registers)


async def drop(visit: RequestContext) -> Response:
    """DELETE."""
    await visit.read_body(0)
    with _reading():
        visit.service.backend.snapshots.drop(visit.name, is_saved=visit.params.saved)
    return json_response({})


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except Gone as why:
        raise Problem("snapshot-gone", f"Too few members have that snapshot ({why}). Take a new one.") from None
    except TooFew as why:
        detail = f"A snapshot needs a majority of every key's replicas ({why}). Try again when they are back."
        raise Problem("quorum-unavailable", detail) from None


async def restore(visit: RequestContext) -> Response:
    """POST /v1/restore."""
    backend = visit.service.backend
    limit = visit.service.value_bytes_max
    part = await visit.read_json(BATCH_BYTES_MAX + limit, lambda body: decode_json(body, Part))
    rows = _check(part, limit)
    visit.audit_entries = [{"restored": len(part.entries)}]
    visit.has_waited = True
    try:
        await backend.restoring.take(part)
        if rows:
            await tokens.add_missing(backend.register(TOKENS_KEY), rows, STEP_S)
    except (TooFew, RegisterError) as why:
        detail = f"The restore can't go on: {why if isinstance(why, TooFew) else 'too few members answer'}."
        if part.entries or part.is_last:
            raise Problem("outcome-unknown", f"{detail} To repeat it is safe.", outcome="unknown") from None
        raise Problem("quorum-unavailable", f"{detail} No key was written.") from None
    except Refusal as why:
        raise Problem("restore-refused", f"{why}. {_meaning_of_refusal(part)}.") from None
    return json_response({})


async def accept_partial(visit: RequestContext) -> Response:
    """POST /v1/restore/accept-partial: end an unfinished restore, and serve what it has written."""
    await visit.read_body(PLACE_BYTES_MAX)
    visit.has_waited = True
    try:
        return json_response({"accepted": await visit.service.backend.restoring.accept_partial()})
    except (TooFew, NotChanged):
        raise Problem("quorum-unavailable", "Too few members are reachable, and nothing was changed.") from None
    except RegisterError:
        detail = "Too few members responded in time. It is safe to repeat the request."
        raise Problem("outcome-unknown", detail, outcome="unknown") from None
    except Refusal as why:
        raise Problem("restore-refused", f"{why}. Nothing was changed.") from None


def _meaning_of_refusal(part: Part) -> str:
    if part.entries or part.is_last:
        return "Nothing was written this time; what was sent before may be, this part too"
    return "Nothing was changed"


def _check(part: Part, value_bytes_max: int) -> list[tokens.Token]:
    """Raises KvstoreError for what no application could have written here; the tokens in it."""
    if part.is_last and part.entries:  # it may be refused at its very end, which must mean that nothing was written
        raise validation.bad("entries", "the last part has none; send them in one before it")
    largest = max([part.value_bytes, *(len(one.value or b"") for one in part.entries if one.is_user_value)])
    if largest > value_bytes_max:
        detail = f"The backup has a value of {largest:,} bytes: raise --value-bytes-max. {_meaning_of_refusal(part)}."
        raise Problem("too-large", detail, limit=value_bytes_max)
    for entry in part.entries:
        validation.key(entry.key.removeprefix(REGISTER_PREFIX))
        for name in entry.fences or ():
            validation.lock_name(name.encode())
    for kind in {one.content_type for one in part.entries if one.content_type or one.is_user_value}:
        validation.content_type(kind)
    try:
        return tokens.decode(next((one.value for one in part.entries if one.key == TOKENS_KEY), None))
    except MsgspecError as error:
        raise validation.bad("entries", f"the table of tokens is none: {error}") from None
