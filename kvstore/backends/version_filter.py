"""Enforces minimum versions on reads from a local file or an engine such as etcd.

A read-your-writes session or the argument `at_least` sets the oldest version that a read may return, and `newer_than`
hides a value that the caller already has. On these backends, a read with a minimum version is always strongly
consistent. Its result can therefore be too old only if the store was restored to an earlier state.
"""

from collections.abc import Awaitable, Callable, Iterable

from kvstore import values
from kvstore.api.headers.sessions import version_lost_error
from kvstore.backends.local_ops import parse_version_argument
from kvstore.backends.store import CallOptions
from kvstore.storage.ballot import BALLOT_MAX, NONE, parse_version


class VersionFilter:
    """Checks the result of one read against the caller's session and its `at_least` and `newer_than` arguments."""

    def __init__(self, key: str, options: CallOptions, version_max: int = BALLOT_MAX) -> None:
        """Parse the versions in the call options. Raise BadRequest if one of them is invalid.

        If the caller's session has a version above `version_max`, that version is ignored. This store cannot have
        issued it, so it must come from another store that the data was copied from.
        """
        self._options = options
        self._min_version = parse_version_argument("at_least", options.at_least)
        self._known_version = parse_version_argument("newer_than", options.newer_than)
        session_version = None if options.session is None else options.session.reserve(key.encode())
        if session_version is not None and session_version <= version_max:
            self._min_version = max(self._min_version, session_version)

    async def apply(
        self, found: values.Value | None, last_version: Callable[[], Awaitable[int]]
    ) -> values.Value | None:
        """Return the value that was read, or None if it is absent or not newer than `newer_than`.

        Raise VersionLost if the store is behind the required version. `last_version` reads the highest version of the
        whole store. These backends keep no tombstones, so an absent key counts as deleted if the store has reached the
        required version.
        """
        if found is None:
            if self._min_version != NONE and await last_version() < self._min_version:
                raise version_lost_error(self._min_version)
            return None
        if (version := parse_version(found.version)) < self._min_version:
            raise version_lost_error(self._min_version)
        record_in_session(self._options, [found])
        return found if version > self._known_version else None


def record_in_session(options: CallOptions, results: Iterable[object]) -> None:
    """Record the key versions of the results in the caller's read-your-writes session, if there is one."""
    if options.session is not None:
        for result in results:
            if isinstance(result, values.Value | values.Written):
                options.session.record(result.key.encode(), parse_version(result.version))
