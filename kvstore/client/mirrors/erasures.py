"""Finds the earlier values of a mirror that were erased.

A watch does not report an erasure, so a mirror with earlier values polls the gaps in the history of its prefix.
After the erasure of a prefix without history, nothing is listed, so all earlier values from before that moment go.
"""

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress

from kvstore.backends.history import HistoryStore
from kvstore.backends.optional_members import history_store_of
from kvstore.backends.store import Store
from kvstore.client.mirrors.contents import MirroredValue
from kvstore.client.mirrors.fallbacks import earlier_values
from kvstore.cluster.model.timeline import VERSION_LAG_MS
from kvstore.errors import NotAllowed, NotFound
from kvstore.storage.ballot import parse_version, unix_ms_of
from kvstore.values import HistoryGap

PAUSE_S_MIN = 2.0
PAUSE_S_MAX = 60.0
PAUSE_FACTOR = 50
"""The pause is this many times as long as the last poll, which limits the load that a large history causes."""


def pause_after_s(poll_s: float) -> float:
    return min(max(PAUSE_FACTOR * poll_s, PAUSE_S_MIN), PAUSE_S_MAX)


async def find_erased(store: Store, prefix: str, values: Mapping[str, MirroredValue]) -> dict[str, str]:
    """Return the highest erased version among the earlier values of each key. Raise KvstoreError."""
    history = history_store_of(store, None)
    known = {
        key: [found.version, *(version for version, _ in saved)]
        for key, found in values.items()
        if (saved := earlier_values(found))
    }
    if not known:
        return {}
    with suppress(NotAllowed):  # The token may read only a part of the prefix.
        return await _find_under(history, prefix, known)
    erased: dict[str, str] = {}
    for key, versions in known.items():
        erased |= await _find_under(history, key, {key: versions})
    return erased


async def _find_under(history: HistoryStore, prefix: str, known: dict[str, list[str]]) -> dict[str, str]:
    """`known` has the versions of each key, the current one first."""
    since_ms = _time_ms(min(map(min, known.values())))
    gaps: list[tuple[HistoryGap, int]] = []
    recorded = defaultdict(set)
    trimmed: set[str] = set()
    after = None
    with suppress(NotFound):  # The prefix has no history and no erasure.
        while True:
            items, after = await history.changes(prefix, since_ms, after)
            for item in items:
                if not isinstance(item, HistoryGap):
                    if item.key in known:
                        recorded[item.key].add(item.version)
                elif item.reason == "trimmed" and not item.is_prefix:
                    trimmed.add(item.key)
                elif item.reason == "erased" and item.until is not None:
                    gaps.append((item, round(item.until.timestamp() * 1000)))
            if after is None:
                break
    erased: dict[str, str] = {}
    for gap, until_ms in gaps:
        for key in [key for key in known if key.startswith(gap.key)] if gap.is_prefix else known.keys() & {gap.key}:
            unlisted = sorted(each for each in known[key] if _time_ms(each) <= until_ms and each not in recorded[key])
            # A key's gap ends with the value that the erasure has kept. If the history does not list that value, it is
            # taken to be the newest unlisted one, unless that is too old to have been written then.
            may_be_unlisted = not gap.is_prefix and (key in trimmed or not recorded[key])
            oldest_ms = until_ms - (VERSION_LAG_MS if key in trimmed else 0)
            if unlisted and (
                unlisted[-1] == known[key][0] or (may_be_unlisted and _time_ms(unlisted[-1]) >= oldest_ms)
            ):
                unlisted.pop()
            if unlisted:
                erased[key] = max(unlisted[-1], erased.get(key, ""))
    return erased


def _time_ms(version: str) -> int:
    return unix_ms_of(parse_version(version))
