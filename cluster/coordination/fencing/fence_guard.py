"""Keeps a delayed request with a retired fencing token from finding a key that has forgotten its tokens.

The coordinator checks a request's token, but any amount of time may pass before the primary proposes the request:

    The coordinator accepts token 5, and forwards the write. The key has token 6, and would refuse it.
    Token 5 is retired, and the key's tombstone is purged.
    The write arrives, and finds no token.

The primary therefore checks again if the token is old enough to be retired, which costs a read only if the token is not
in its cache. Before tombstones with tokens are purged, each member evicts the old tokens from that cache, and waits for
the proposals that have already passed.
"""

from collections.abc import Sequence

from kvstore.cluster.coordination.fencing.granted_fences import GrantedFences
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.model.locks.forgetting import RETENTION_MS
from kvstore.cluster.model.requests import FencingToken, InvalidFence, NodeOverloaded, ReplicasUnavailable
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.cluster.write_path.batch import PendingWrite
from kvstore.storage.ballot import NONE, unix_ms_of

DRAIN_TIMEOUT_S = 2.0
"""How long a member waits for proposals with old tokens. The collector of tombstones waits longer for its reply."""


class FenceGuard:
    def __init__(self, services: NodeServices, granted: GrantedFences, primary: Primary) -> None:
        self._services = services
        self._granted = granted
        self._primary = primary
        self._running: dict[PendingWrite, int] = {}
        """The lowest token of each write that has no outcome yet."""

    def submit(self, write: PendingWrite, fences: Sequence[FencingToken]) -> None:
        """Pass a write to the primary, once its key is certain to refuse any retired token among `fences`."""

        def on_outcome(outcome: object) -> None:
            del self._running[write]
            write.report(outcome)

        self._running[write] = min(fence.number for fence in fences)
        batch = write.detach(on_outcome)
        batch.is_guarded = True
        if doubtful := [fence for fence in fences if self._may_be_retired(write.key, fence)]:
            self._services.tasks.spawn(self._check_and_submit(batch.pending(), doubtful), "check an old fencing token")
        else:
            self._primary.submit(batch)

    async def drain_below(self, number: int) -> bool:
        """End the effect of all earlier checks of the tokens below a number. Return False after a timeout."""
        self._granted.evict_below(number)
        passed = [write for write, lowest in self._running.items() if lowest < number]
        await poll_until(lambda: self._running.keys().isdisjoint(passed), DRAIN_TIMEOUT_S)
        return self._running.keys().isdisjoint(passed)

    def _may_be_retired(self, key: bytes, fence: FencingToken) -> bool:
        """A purge forgets only tokens that are RETENTION_MS older than its watermark.

        A member's ballots are above every watermark that it has agreed to, and a later member copies the watermark.
        """
        services = self._services
        watermark = services.watermarks.gc_watermarks.get(services.trees.partition_of(key), NONE)
        latest_ms = max(services.context.ballots.latest_ms(), unix_ms_of(watermark))
        return fence.number < latest_ms - RETENTION_MS and not self._granted.is_cached(fence)

    async def _check_and_submit(self, write: PendingWrite, fences: Sequence[FencingToken]) -> None:
        now_s = self._services.context.clock.monotonic_s
        for fence in fences:
            found: object = await self._granted.check(fence, write.deadline_s - now_s())
            if isinstance(found, InvalidFence) and fence.number < found.lowest_usable:
                lowest = FencingToken(fence.lock, found.lowest_usable)
                # A purge that began before this write does not wait for it, but spares a record with a new ballot.
                found = await self._granted.shut_out(write.key, lowest, write.deadline_s, force_accept=True)
            if isinstance(found, ReplicasUnavailable | NodeOverloaded):
                write.report(found)
                return
        self._primary.submit(write.batch)
