"""Reads the decided votes of any source of a copy, and decides them in the target.

A vote never changes, so proposing its winner in the target is safe to repeat, and tells whether the target agrees.
"""

from collections.abc import AsyncGenerator, Callable, Iterable
from functools import partial
from http import HTTPStatus

import msgspec
from msgspec.structs import replace

from kvstore.api.bodies.snapshot_pages import NEEDS_PERMISSION, SnapshotPage
from kvstore.api.limits import TTL_S_MIN
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.engines.store import EngineStore
from kvstore.backends.file.store import FileStore
from kvstore.cluster.model.locks.vote import VOTE_PREFIX, VoteDecision, vote_key
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.model.usage import KEYS, VOTES, UsageQuery
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import NotAllowed
from kvstore.tools.backup.snapshot_client import SnapshotDownload
from kvstore.tools.copy.endpoint import ATTEMPT_TIMEOUT_S, REJECTIONS, StoreEndpoint
from kvstore.tools.copy.report import CopyReport

CONCURRENT_VOTES = 32
"""A batch cannot contain votes, so a copy proposes this many at once."""
VotePages = AsyncGenerator[dict[str, VoteDecision]]
"""Decisions by the name of their vote, in the order of the names. They may include expired ones."""


def votes_in(entries: Iterable[SnapshotEntry], prefix: str) -> dict[str, VoteDecision]:
    """Return the votes with a prefix among the entries of a backup or a snapshot."""
    first = vote_key(prefix)
    return {
        entry.key.removeprefix(VOTE_PREFIX).decode(): msgspec.msgpack.decode(entry.value, type=VoteDecision)
        for entry in entries
        if entry.key.startswith(first) and entry.value is not None
    }


async def local_votes(source: StoreEndpoint, warn: Callable[[str], None]) -> VotePages:
    """Yield the votes of a file or an engine."""
    store = source.store
    assert isinstance(store, FileStore | EngineStore)
    timeout_s = min(ATTEMPT_TIMEOUT_S, source.timeout_s)
    read = store.backups(timeout_s).votes if isinstance(store, FileStore) else partial(store.votes, timeout_s=timeout_s)
    first: bytes | None = source.prefix.encode()
    while first is not None:
        try:
            votes, first = await source.retry(partial(read, source.prefix, first))
        except NotAllowed:
            warn("votes are not copied, because the user of FROM may not read all votes with this prefix")
            return
        yield votes


class _SinglePage(SnapshotDownload):
    async def read(self, after: bytes) -> SnapshotPage:
        """Read one page from a new snapshot, which is then deleted. A slow target would outlast a shared one."""
        async with self:
            return await self._fetch_page(after)


async def cluster_votes(source: StoreEndpoint, nodes: Nodes, report: CopyReport) -> VotePages:
    """Yield the votes of a cluster, which only a snapshot can list. Report it if the token may not read them."""
    first = vote_key(source.prefix)
    after: bytes | None = first[:-1] + bytes([first[-1] - 1])  # A page starts after its cursor.
    while after is not None and (after < first or after.startswith(first)):
        try:
            page = await source.retry(partial(_SinglePage(nodes).read, after))
        except NotAllowed as error:
            if error.status != HTTPStatus.FORBIDDEN:
                raise
            page = None
        if page is None or any(NEEDS_PERMISSION in note for note in page.lacks):
            report.print_line("votes are not copied, because the token of FROM lacks `read` or `lock` for all keys")
            report.has_unread_votes = (page is not None and not source.prefix) or await _has_own_votes(source)
            return
        yield votes_in(page.entries, source.prefix)
        after = page.next


async def _has_own_votes(source: StoreEndpoint) -> bool:
    """Return True if the usage of a cluster shows votes under the prefix that the token may use."""
    query = UsageQuery(source.prefix)
    while True:
        page = await source.retry(partial(source.store.usage_page, query, timeout_s=ATTEMPT_TIMEOUT_S))
        counted = {kind for kind, amount in page.kinds.items() if amount.count}
        if page.next is None or counted & {VOTES, KEYS}:  # Votes are measured before keys.
            return VOTES in counted
        query = replace(query, cursor=page.next)


async def copy_votes(pages: VotePages, target: StoreEndpoint, report: CopyReport) -> None:
    """Decide each vote in the target with its remaining TTL, and report those that the target refuses or disputes."""
    timeout_s = min(ATTEMPT_TIMEOUT_S, target.timeout_s)

    async def copy(name: str, decision: VoteDecision) -> str | None:
        ttl_s = (decision.expires_at_ms - SystemClock().wall_ms()) / 1000
        if decision.expires_at_ms and ttl_s <= 0:
            return None
        winner = decision.winner
        decided = await target.store.propose(
            name,
            winner.candidate,
            msgspec.Raw(winner.value),
            ttl_s=max(ttl_s, TTL_S_MIN) if decision.expires_at_ms else None,
            timeout_s=timeout_s,
        )
        if (decided.winner, decided.value) != (winner.candidate, msgspec.json.decode(winner.value)):
            if not report.follows:
                return "decided otherwise in the target"
            # A failover can decide a vote twice. Nothing can undo that, so it must not prevent the switch back.
            report.print_line(f"the vote {name!r} was decided otherwise in TO, which keeps its own winner")
            return None
        report.votes += 1
        return None

    async def copy_and_report(vote: tuple[str, VoteDecision]) -> None:
        try:
            problem = await target.retry(partial(copy, *vote))
        except REJECTIONS as error:
            problem = f"refused by the target ({error.code})"
        if problem is not None:
            report.lost_votes.add_one(vote[0], problem)

    async for votes in pages:
        if votes:
            if target.write_guard:
                await target.retry(partial(target.write_guard.before_write, []))
            await for_each_concurrently(votes.items(), copy_and_report, CONCURRENT_VOTES)
            report.show(f"copying: {report.votes:,} votes", report.votes, None)
