"""Handles /v1/snapshots and /v1/restore, the routes that `kvstore backup` and `kvstore restore` use."""

from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Annotated

from msgspec import Meta, MsgspecError, Struct, msgpack

from kvstore.api.bodies.snapshot_pages import ABSENT_MEMBER, NEEDS_PERMISSION, PACKED_SNAPSHOT_TYPE, SnapshotPage
from kvstore.api.limits import BATCH_BYTES_MAX
from kvstore.api.rules import validation
from kvstore.cluster.history.policies import NotInForce
from kvstore.cluster.model.consistency_policies import ConsistencyPolicies
from kvstore.cluster.model.history import POLICY_AND_HISTORY_KEYS
from kvstore.cluster.model.intents import TXN_RECORD_PREFIX, txn_record_of
from kvstore.cluster.model.keys import AFTER_INTERNAL_KEYS, KEY_BYTES_MAX, REGISTER_PREFIX, TOKENS_KEY
from kvstore.cluster.model.locks.register import NotChanged, RegisterError
from kvstore.cluster.model.locks.state import LOCK_PREFIX
from kvstore.cluster.model.locks.vote import VOTE_PREFIX
from kvstore.cluster.model.policies import POLICIES_KEY, PolicyTable
from kvstore.cluster.model.snapshot_bodies import RestorePart
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker, SnapshotEntry
from kvstore.cluster.snapshots.errors import SnapshotError, SnapshotGone, TooFewReplicas
from kvstore.cluster.snapshots.restore import STEP_TIMEOUT_S
from kvstore.cluster.snapshots.service import PAGE_KEYS
from kvstore.server.auth import restored_tokens, tokens
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.admission.bulk_pacing import BUSY_PAGE_KEYS
from kvstore.server.http.handlers.admin.membership import EmptyBody
from kvstore.server.http.parsing.json_bodies import decode_json, decode_strictly
from kvstore.server.http.parsing.media_types import asks_for
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import NOSNIFF, Response, json_response
from kvstore.storage.ranges import key_of

SMALL_BODY_BYTES_MAX = 4 * KEY_BYTES_MAX
"""The size limit of a request body that contains at most one key in base64."""
BACKED_UP_REGISTERS = (
    (Permission.LOCK, "locks and votes", (LOCK_PREFIX, VOTE_PREFIX, RESTORE_KEY)),
    (Permission.ADMIN, "tokens", (TOKENS_KEY,)),
    (Permission.READ, "policies and history", POLICY_AND_HISTORY_KEYS),
)
"""The internal keys that a backup includes, as (required permission, description, key prefixes)."""
_PACKED_HEADERS = f"Content-Type: {PACKED_SNAPSHOT_TYPE}\r\n{NOSNIFF}Cache-Control: no-store\r\n"


class SnapshotPageBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/snapshots/{name}."""

    after: Annotated[
        bytes,
        Meta(
            max_length=KEY_BYTES_MAX, description="The `next` field of the previous page. Omit it for the first page."
        ),
    ] = b""


async def _require_no_options(context: RequestContext) -> None:
    await context.read_json(SMALL_BODY_BYTES_MAX, lambda body: decode_strictly(body or b"{}", EmptyBody))


async def take(context: RequestContext) -> Response:
    """Handle POST /v1/snapshots: take a snapshot of the whole cluster."""
    await _require_no_options(context)
    with _snapshot_errors():
        return json_response(await context.service.cluster.for_snapshots().snapshots.take(), 201)


async def read(context: RequestContext) -> Response:
    """Handle POST /v1/snapshots/{name}: respond with the next page of the snapshot, and say what the page omits."""
    cursor = await context.read_json(SMALL_BODY_BYTES_MAX, lambda body: decode_strictly(body, SnapshotPageBody))
    context.exclude_from_latency()
    bulk = context.service.overload.bulk
    keys = BUSY_PAGE_KEYS if bulk.is_busy else PAGE_KEYS
    with _snapshot_errors():
        snapshots = context.service.cluster.for_snapshots().snapshots
        async with bulk.step(keys, context.params.timeout_s):
            page = await snapshots.page(context.name, cursor.after, keys)
    omitted = [f"{ABSENT_MEMBER} {name}, which did not take part in the snapshot" for name in page.absent]
    internal = page.entries[: bisect_left(page.entries, AFTER_INTERNAL_KEYS, key=key_of)]
    if any(entry.key == RESTORE_KEY and not RestoreMarker.decode(entry.value).is_done for entry in internal):
        omitted.append("the keys that an unfinished restore had not written yet")
    permitted: tuple[bytes, ...] = ()
    for right, description, prefixes in BACKED_UP_REGISTERS:
        if context.caller.permissions.allows(right, b""):
            permitted += prefixes
        elif any(entry.key.startswith(prefixes) for entry in internal):
            omitted.append(f"{description}, {NEEDS_PERMISSION} `--allow {right}`")
    entries = [entry for entry in internal if _is_included(entry, permitted)] + page.entries[len(internal) :]
    result = SnapshotPage(entries, page.last, len(page.entries), omitted)
    if asks_for(context.request.headers, PACKED_SNAPSHOT_TYPE):
        return Response(200, _PACKED_HEADERS, msgpack.encode(result))
    return json_response(result)


def _is_included(entry: SnapshotEntry, registers: tuple[bytes, ...]) -> bool:
    """Return True if an internal key belongs in a backup. `registers` lists the prefixes that the caller may read."""
    if entry.key.startswith(TXN_RECORD_PREFIX):
        return txn_record_of(entry.to_record(entry.version)).has_open_intents
    return entry.key.startswith(registers)


async def drop(context: RequestContext) -> Response:
    """Handle DELETE /v1/snapshots/{name}: discard the snapshot."""
    await context.read_body(0)
    with _snapshot_errors():
        context.service.cluster.for_snapshots().snapshots.drop(context.name, is_saved=context.params.saved)
    return json_response({})


@contextmanager
def _snapshot_errors() -> Iterator[None]:
    """Convert the exceptions of the snapshot service to error responses."""
    try:
        yield
    except SnapshotGone as error:
        detail = f"Snapshot gone: too few members still have it ({error}). Take a new snapshot."
        raise Problem("snapshot-gone", detail) from None
    except TooFewReplicas as error:
        detail = (
            f"Quorum unavailable: a snapshot needs a majority of every key's replicas ({error}). "
            "Retry when those nodes are up and healthy."
        )
        raise Problem("quorum-unavailable", detail) from None


async def restore(context: RequestContext) -> Response:
    """Handle POST /v1/restore: write one chunk of a backup into the cluster."""
    cluster = context.service.cluster
    limit = context.service.value_bytes_max
    part = await context.read_json(BATCH_BYTES_MAX + limit, lambda body: decode_json(body, RestorePart))
    rows = _validate_part(part, limit)
    context.audit_entries = [{"restored": len(part.entries), **({"keep_tokens": True} if part.keep_tokens else {})}]
    context.exclude_from_latency()
    needs_all = _needs_all_replicas(context, part)
    try:
        await cluster.for_snapshots().restorer.restore_part(part, needs_all=needs_all)
        if rows:
            register, now_ms = cluster.register(TOKENS_KEY), context.service.wall_ms()
            await restored_tokens.add(register, rows, now_ms, STEP_TIMEOUT_S, keep=part.keep_tokens)
        if any(entry.key == POLICIES_KEY for entry in part.entries):
            with suppress(NotInForce):  # A member that is down reads the policies when it returns.
                await cluster.policies.announce(STEP_TIMEOUT_S / 2)
    except (TooFewReplicas, RegisterError) as error:
        reason = error if isinstance(error, TooFewReplicas) else "too few members replied"
        if part.entries or part.is_last:
            raise Problem(
                "outcome-unknown", f"Restore interrupted: {reason}. It is safe to run it again.", outcome="unknown"
            ) from None
        detail = "This attempt wrote no key, but the cluster may reject requests for data until a restore has finished."
        raise Problem("quorum-unavailable", f"Restore interrupted: {reason}. {detail} Run it again.") from None
    except SnapshotError as error:
        raise Problem("restore-refused", f"Restore rejected. {error}. {_effect_of_rejection(part)}.") from None
    return json_response({})


def _needs_all_replicas(context: RequestContext, part: RestorePart) -> bool:
    """Return True if a key of the part has writes_need=all."""
    cluster = context.service.cluster
    restored = next((entry.value for entry in part.entries if entry.key == POLICIES_KEY), None)
    index = ConsistencyPolicies(PolicyTable.decode(restored)) if restored else context.service.view.policies.consistency
    keys = (entry.key for entry in part.entries if entry.key[0] and index.policy_of(entry.key).writes_need == "all")
    if (key := next(keys, None)) is not None and (down := cluster.down_members()):
        detail = (
            f"Restore interrupted: {index.demand_on(key, 'writes_need')}, "
            f"but {', '.join(down)} cannot be reached. This request wrote nothing. "
            "Bring all members back, and run the restore again."
        )
        raise Problem("quorum-unavailable", detail)
    return key is not None


async def accept_partial(context: RequestContext) -> Response:
    """Handle POST /v1/restore/accept-partial: end an unfinished restore, and serve the data restored so far."""
    await _require_no_options(context)
    context.exclude_from_latency()
    try:
        return json_response({"accepted": await context.service.cluster.for_snapshots().restorer.accept_partial()})
    except TooFewReplicas, NotChanged:
        raise Problem(
            "quorum-unavailable", "Quorum unavailable: too few members are up and healthy. Nothing was changed."
        ) from None
    except RegisterError:
        detail = "Timeout: too few members replied in time. The restore may have been ended. It is safe to retry."
        raise Problem("outcome-unknown", detail, outcome="unknown") from None
    except SnapshotError as error:
        raise Problem("restore-refused", f"Cannot accept the partial restore. {error}. Nothing was changed.") from None


def _effect_of_rejection(part: RestorePart) -> str:
    """Return the sentence that tells the client whether any data was written when a restore request is rejected."""
    if part.entries or part.is_last:
        return "This request wrote nothing, but earlier requests may have written data, including this part"
    return "Nothing was changed"


def _validate_part(part: RestorePart, value_bytes_max: int) -> list[tokens.TokenRecord]:
    """Validate one chunk of a backup that is being restored, and return the access tokens in it.

    Raises KvstoreError if the part contains anything that an application could not have written to this cluster.
    """
    if part.is_last and part.entries:  # the last part can be rejected late, and then must have written nothing
        raise validation.invalid_parameter(
            "entries", "the last part of a restore must have no entries; send them in an earlier part"
        )
    largest = max([part.value_bytes, *(len(item.value or b"") for item in part.entries if item.is_user_value)])
    if largest > value_bytes_max:
        detail = (
            f"Value too large: the backup has a value of {largest:,} bytes. {_effect_of_rejection(part)}. "
            "Start the nodes with a higher --value-bytes-max."
        )
        raise Problem("too-large", detail, limit=value_bytes_max)
    for entry in part.entries:
        validation.key(entry.key.removeprefix(REGISTER_PREFIX))
        for name in entry.fences or ():
            validation.lock_name(name.encode())
    for content_type in {item.content_type for item in part.entries if item.content_type or item.is_user_value}:
        validation.content_type(content_type)
    try:
        PolicyTable.decode(next((item.value for item in part.entries if item.key == POLICIES_KEY), None))
        return tokens.decode(next((item.value for item in part.entries if item.key == TOKENS_KEY), None))
    except MsgspecError as error:
        raise validation.invalid_parameter(
            "entries", f"the tokens or policies in the backup are corrupt: {error}"
        ) from None
