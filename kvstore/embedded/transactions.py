"""Edits and transactions in a file. What each does to a record is the cluster's own cluster/protocol/edits.py."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from kvstore import checks, limits
from kvstore.client import values
from kvstore.client.arguments import bytes_of
from kvstore.cluster.levels import Level
from kvstore.cluster.protocol import edits
from kvstore.cluster.protocol.changes import OLDEST
from kvstore.embedded import entries
from kvstore.errors import KvstoreError
from kvstore.storage.ballot import version_text
from kvstore.storage.record import Record
from kvstore.storage.shared_file.transaction import Writing
from kvstore.told import expires_in_s, refusal_of_edit

_NOTHING = Record(OLDEST, OLDEST, False, None)
"""With a version, which a row needs that only remembers a fence."""


class Planned(NamedTuple):
    """A comparison or a step, checked."""

    key: bytes
    edit: edits.Edit
    place: dict[str, Any]
    """What a refusal says of where it stands."""


def plan(compare: Sequence[values.Compare], steps: Sequence[values.Step]) -> list[Planned]:
    """The comparisons, then the steps. Raises BadRequest."""
    planned = [_planned(one, compare=place) for place, one in enumerate(compare)]
    planned += [_planned(one, operation=place) for place, one in enumerate(steps)]
    checks.transaction([(key, edit) for key, edit, _ in planned])
    entries.check_size(steps)
    return planned


def _planned(one: values.Compare | values.Step, **place: int) -> Planned:
    where = {"key": one.key, **place}
    try:
        return Planned(checks.key(one.key.encode()), _edit_of(one), where)
    except KvstoreError as refusal:
        raise _at(where, refusal) from None


def _edit_of(one: values.Compare | values.Step) -> edits.Edit:
    if isinstance(one, values.Compare):
        return edits.Edit(None, entries.condition_of(one.version), None if one.value is None else bytes_of(one.value))
    fence = entries.fence_of(one.fence, Level.STRONG, "written")
    if isinstance(one, values.Get):
        return edits.Edit(edits.Get(), fence=fence)
    ttl_ms = 0 if isinstance(one, values.Delete) or one.ttl is None else checks.ttl_ms(one.ttl * 1000)
    return edits.Edit(_action_of(one), entries.condition_of(one.if_match), None, fence, ttl_ms)


def _action_of(step: values.Put | values.Delete | values.Edit) -> edits.Set | edits.Add | edits.Append | edits.Touch:
    match step:
        case values.Delete():
            return edits.Set(None)
        case values.Touch():
            return edits.Touch()
        case values.Incr():
            return checks.addition(step.by, step.min, step.max)
    value, content_type = bytes_of(step.value), checks.content_type(step.content_type or limits.DEFAULT_CONTENT_TYPE)
    checks.value_size(len(value), limits.VALUE_BYTES_MAX)
    if isinstance(step, values.Append):
        return edits.Append(value, content_type, limits.VALUE_BYTES_MAX)
    return edits.Set(value, content_type, step.keep_ttl, tells_old=isinstance(step, values.GetSet))


def carry_out(planned: Sequence[Planned], file: Writing, now_ms: int) -> list[Any]:
    """The result of each step, or only the refusal: what has expired stays deleted either way. Raises EntryDamaged."""
    entries.sweep(file, now_ms)
    entries.settle(file, {one.key for one in planned}, now_ms)
    changed: dict[bytes, Record] = {}
    version, results, left = file.next_version(now_ms), [], limits.BATCH_BYTES_MAX
    for key, edit, place in planned:
        if edit.fence is not None and (refusal := entries.never_granted(file, key, edit.fence, "written")):
            return [_at(place, refusal)]
        base = changed.get(key) or file.entry(key) or _NOTHING
        ran = edits.run([replace(edit, now_ms=now_ms)], base, version)
        if isinstance(ran, edits.Failed):
            return [_at(place, refusal_of_edit(edit, ran.why))]
        (edited,) = ran.results
        if edited.told is not None and (left := left - len(edited.told.value or b"")) < 0:
            return [_at(place, refusal_of_edit(edit, edits.Unsuitable("too-large", None)))]
        if ran.record != base:
            changed[key] = ran.record
        if edit.action is not None:
            results.append(_result(key.decode(), edit, edited, now_ms))
    for key, record in changed.items():
        file.put(key, record)
    return results


def _result(
    key: str, edit: edits.Edit, edited: edits.Edited, now_ms: int
) -> values.Value | values.Written | int | None:
    receipt = entries.receipt_of(Level.STRONG)
    match edit.action, edited.told:
        case edits.Add(), Record(value=bytes(total)):
            return int(total)
        case _, Record(value=bytes(value)) as found:
            version, left_s = version_text(found.origin), expires_in_s(found, now_ms)
            return values.Value(key, value, version, found.content_type, left_s, receipt)
        case edits.Get() | edits.Set(tells_old=True), _:
            return None
        case edits.Touch(), _:
            return True
    return values.Written(key, version_text(edited.origin), str(Level.STRONG), 1, 1, receipt)


def _at(place: dict[str, Any], refusal: KvstoreError) -> KvstoreError:
    refusal.fields = {**refusal.fields, **place}
    return refusal
