"""The register through which operators read and change the token table."""

from collections.abc import Callable

from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged, Register, RegisterFunction, RegisterResult
from kvstore.cluster.model.requests import ReplicasUnavailable, TimedOut, Unknown
from kvstore.cluster.tokens.copies import TokenCopies


class TokenRegister:
    """Implements the Register protocol, and returns a table only once it is in force on all members.

    Reads wait too, because the coordinator of a revocation may have crashed before it notified the members. A token
    that is missing from a listing is thus rejected everywhere.
    """

    def __init__(self, stored: Register, copies: TokenCopies, now_s: Callable[[], float]) -> None:
        self._stored = stored
        self._copies = copies
        self._now_s = now_s

    async def read(self, timeout_s: float) -> bytes | None:
        deadline_s = self._now_s() + timeout_s
        self._copies.require_majority()
        start = self._copies.lease.begin_read()
        copy = await self._copies.read(deadline_s)
        await self._copies.announce(start, copy.version, copy.table, deadline_s)
        return copy.table

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        deadline_s = self._now_s() + timeout_s
        self._copies.require_majority()
        start = self._copies.lease.begin_read()
        result = await self._stored.change(function, timeout_s)
        try:
            await self._copies.announce(start, result.version, result.value, deadline_s)
        except NotChanged as error:
            if not result.is_new:
                raise
            reason = error.reason
            needed, got = (reason.needed, reason.got) if isinstance(reason, ReplicasUnavailable | TimedOut) else (1, 0)
            raise MayBeChanged(Unknown(needed, got, (), None)) from None
        return result
