"""Sessions, `at_least` and `newer_than` for stores whose reads are always strong: a file, or an engine.

Such a store falls behind a version that it has given only if it goes back in time, as after a restore.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from kvstore import values
from kvstore.api.sessions import version_lost
from kvstore.backends.local_ops import version_of
from kvstore.backends.store import CallOptions
from kvstore.storage.ballot import BALLOT_MAX, NONE, parse_version


class Wanted:
    """The versions that a read accepts."""

    def __init__(self, key: str, terms: CallOptions, version_max: int = BALLOT_MAX) -> None:
        """Raises BadRequest.

        version_max: a higher version in a session is ignored, because it comes from the store that the data was copied
        from.
        """
        self._terms = terms
        self._least = version_of("at_least", terms.at_least)
        self._known = version_of("newer_than", terms.newer_than)
        seen = None if terms.session is None else terms.session.reserve(key.encode())
        if seen is not None and seen <= version_max:
            self._least = max(self._least, seen)

    async def of(self, found: values.Value | None, last_version: Callable[[], Awaitable[int]]) -> values.Value | None:
        """Return what the read shows. Raises VersionLost.

        last_version: reads the highest version of the whole store. These stores keep no record of a deletion, so an
        absent key counts as deleted if the store has reached the required version.
        """
        if found is None:
            if self._least != NONE and await last_version() < self._least:
                raise version_lost(self._least)
            return None
        if (version := parse_version(found.version)) < self._least:
            raise version_lost(self._least)
        note_in_session(self._terms, [found])
        return found if version > self._known else None


def note_in_session(terms: CallOptions, results: Iterable[object]) -> None:
    """Record the versions of the results in the call's session, if it has one."""
    if terms.session is not None:
        for result in results:
            if isinstance(result, values.Value | values.Written):
                terms.session.note(result.key.encode(), parse_version(result.version))
