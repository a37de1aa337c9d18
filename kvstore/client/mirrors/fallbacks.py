"""Decodes a mirrored value for setting(), and keeps the earlier values to fall back on if it is invalid.

Only a read tells the type of a key, and the first read may come after the invalid write. Each value therefore carries
some of its predecessors. They are removed with the key, after an erasure, or to stay within the limits below.
"""

import heapq
import logging
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from kvstore.client.mirrors.contents import BYTES_PER_KEY, Change, MirroredValue
from kvstore.process.redaction import redact_key
from kvstore.values import ANY_JSON, decode_json

EARLIER_VALUES_MAX = 16
"""The limit for one key. It has room for a value of each JSON type, and for several failed attempts at a correction."""
LARGE_HISTORY_BYTES = 64 << 10
LARGE_HISTORY_VALUES_MAX = 4
"""The limit for a key whose earlier values exceed LARGE_HISTORY_BYTES, because each save of a mirror writes them."""
BUDGET_BYTES_MIN = 1 << 20
"""All earlier values of a mirror may take its `max_bytes`, but at least this, so that a tight limit loses none."""
INVALID: Any = object()
_LOGGED = object()
"""Among the decoded settings of a value, this key records that the warning has been logged."""
log = logging.getLogger("kvstore.client")


@dataclass(slots=True, eq=False)
class _EarlierValue:
    version: str
    value: bytes
    _shape: tuple[type, int] | None = None
    _validity: dict[object, bool] = field(default_factory=dict)

    def is_valid(self, kind: object) -> bool:
        if kind not in self._validity:
            self._validity[kind] = _decode(self.value, kind) is not INVALID
        return self._validity[kind]

    def shape(self) -> tuple[type, int]:
        """Return the JSON type, and a hash of the names and types of the members."""
        if self._shape is None:
            data = _decode(self.value, ANY_JSON)
            members: Iterable[object] = ()
            if isinstance(data, dict):
                members = zip(data, map(type, data.values()), strict=True)
            elif isinstance(data, list):
                members = map(type, data)
            self._shape = type(data), hash(frozenset(members))
        return self._shape


@dataclass(frozen=True, slots=True)
class _History:
    values: tuple[_EarlierValue, ...] = ()
    """The earlier values of a key, newest first."""
    types: frozenset[object] = frozenset()
    """The types with which setting() has read the key."""
    erased_version: str = ""
    """This version and the lower ones were erased, and must not come back from another process's saved state."""

    def size(self) -> int:
        return sum([BYTES_PER_KEY + len(each.value) for each in self.values])

    def unneeded(self) -> list[_EarlierValue]:
        """Return the values that are not the last valid one for any known type."""
        needed = [next((each for each in self.values if each.is_valid(kind)), None) for kind in self.types]
        return [each for each in self.values if each not in needed]

    def without_one(self) -> _History:
        """Evict the oldest value that resembles a newer one, because a type probably accepts both or neither."""
        shapes, json_types = set(), set()
        resemblance = {}
        for each in self.values:
            shape = each.shape()
            resemblance[each] = (shape in shapes) + (shape[0] in json_types)
            shapes.add(shape)
            json_types.add(shape[0])
        evicted = max(reversed(self.unneeded() or self.values), key=resemblance.__getitem__)
        return replace(self, values=tuple([each for each in self.values if each is not evicted]))

    def trimmed(self) -> _History:
        history = self
        while (count := len(history.values)) > EARLIER_VALUES_MAX or (
            count > LARGE_HISTORY_VALUES_MAX and history.size() > LARGE_HISTORY_BYTES
        ):
            history = history.without_one()
        return history


_NO_HISTORY = _History()


class Fallbacks:
    """Passes the earlier values of each key on to its next value, and limits their total size in one mirror."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = max(bytes_max, BUDGET_BYTES_MIN)
        self._bytes = 0
        self._counted: dict[str, tuple[MirroredValue, int]] = {}
        """The current values that have earlier ones, with the size of those."""

    def record(self, changes: Iterable[Change]) -> None:
        """Take note of changes before any reader can see them. A restored value keeps its saved history."""
        for key, old, new in changes:
            if old is not None and new is not None and old is not new and not hasattr(new, "_history"):
                history = _history_of(old)
                others = [each for each in history.values if each.value != old.value]
                _set_history(new, replace(history, values=(_EarlierValue(old.version, old.value), *others)).trimmed())
            self._count(key, new)
        if self._bytes > self._bytes_max:
            self._shrink()

    def drop_erased(self, found: MirroredValue, erased_version: str) -> None:
        drop_erased_values(found, erased_version)
        self._count(found.key, found)

    def _count(self, key: str, found: MirroredValue | None) -> None:
        self._bytes -= self._counted.pop(key, (None, 0))[1]
        if found is not None and (size := getattr(found, "_history", _NO_HISTORY).size()):
            self._counted[key] = found, size
            self._bytes += size

    def _shrink(self) -> None:
        """Evict from the largest histories, and needed values last. Free a little extra, so that this runs rarely."""
        queue = [(False, -size, key) for key, (_, size) in self._counted.items()]
        heapq.heapify(queue)
        while queue and self._bytes > self._bytes_max * 15 // 16:
            is_needed, _, key = heapq.heappop(queue)
            found = self._counted[key][0]
            history = _history_of(found)
            if is_needed or history.unneeded():
                _set_history(found, history.without_one())
                self._count(key, found)
            else:
                is_needed = True
            if key in self._counted:
                heapq.heappush(queue, (is_needed, -self._counted[key][1], key))


def decode_setting(found: MirroredValue, kind: object) -> Any:
    """Return and cache the newest of a key's values that has the type, or INVALID if there is none."""
    cache = found._settings
    if (decoded := _decode(found.value, kind)) is not INVALID:
        return cache.setdefault(kind, decoded)
    fallback = "the default"
    for earlier in _history_of(found).values:
        if (decoded := _decode(earlier.value, kind)) is not INVALID:
            fallback = f"version {earlier.version}"
            break
    decoded = cache.setdefault(kind, decoded)
    if cache.setdefault(_LOGGED, this_call := object()) is this_call:
        log.warning(  # The decoder's own message is left out, because it can quote a secret.
            "Invalid setting: version %s of %s is not JSON of the type %s, so the mirror uses %s. Write a valid value.",
            found.version,
            redact_key(found.key),
            kind.__name__ if isinstance(kind, type) else kind,
            fallback,
        )
    return decoded


def earlier_values(found: MirroredValue) -> list[tuple[str, bytes]]:
    """Return the versions and values to save with a value, newest first."""
    return [(each.version, each.value) for each in getattr(found, "_history", _NO_HISTORY).values]


def restore_earlier_values(found: MirroredValue, saved: Iterable[tuple[str, bytes]]) -> None:
    """Add what earlier_values() returned for the same version, possibly in another process."""
    history = _history_of(found)
    known = {each.version for each in history.values}
    values = [_EarlierValue(*each) for each in saved if each[0] not in known and each[0] > history.erased_version]
    if not values:
        _set_history(found, history)
        return
    if known:
        values = sorted([*values, *history.values], key=lambda each: each.version, reverse=True)
    _set_history(found, replace(history, values=tuple(values)).trimmed())
    _forget_decoded_fallbacks(found)


def drop_erased_values(found: MirroredValue, erased_version: str) -> None:
    """Remove the earlier values up to and including a version."""
    history = _history_of(found)
    kept = tuple([each for each in history.values if each.version > erased_version])
    _set_history(found, _History(kept, history.types, max(erased_version, history.erased_version)))
    _forget_decoded_fallbacks(found)


def _forget_decoded_fallbacks(found: MirroredValue) -> None:
    if _LOGGED in found._settings:
        object.__setattr__(found, "_settings", {_LOGGED: None})


def _history_of(found: MirroredValue) -> _History:
    history = getattr(found, "_history", _NO_HISTORY)
    if not found._settings:
        return history
    return replace(history, types=history.types.union(found._settings.copy()) - {_LOGGED})


def _set_history(found: MirroredValue, history: _History) -> None:
    object.__setattr__(found, "_history", history)


def _decode(value: bytes, kind: Any) -> Any:
    """Decode JSON, or else text without quotes if the type accepts a string. Return INVALID if both fail."""
    with suppress(Exception):  # The application's validators can raise anything.
        return decode_json("", value, kind)
    if kind not in (ANY_JSON, object, bytes) and not isinstance(_decode(value, ANY_JSON), str | list | dict | None):
        with suppress(Exception):
            return decode_json("", msgspec.json.encode(value.decode("utf-8-sig")), kind)
    return INVALID
