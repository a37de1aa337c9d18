"""Deletes the keys that start with a prefix.

The command is not atomic. It goes through the keys page by page until it reaches the end, reaches its `limit`, or has
used half of its timeout. It then says where to continue. So no request runs for long, and a client can show its
progress.

The command's `w` also applies to the keys that it finds deleted, because a replica may have missed their tombstones.
"""

import asyncio
from collections.abc import Mapping
from typing import Any

from kvstore.cluster.commands.batches import Batch, BatchRun, BulkSubmitter, NotStarted, Results
from kvstore.cluster.commands.command import Kind, Refused
from kvstore.cluster.commands.pipeline import Pipeline
from kvstore.cluster.commands.retries.refusals import Reason, RetryRefused
from kvstore.cluster.model.consistency import Level, quorum_size
from kvstore.cluster.model.operations import AtomicOperation, SetAction
from kvstore.cluster.model.requests import ListOk, PolicyViolation, Unknown, WriteOk
from kvstore.cluster.runtime.workers import in_batches

TIMEOUT_FRACTION = 0.5
"""A prefix delete starts no further page of keys after this fraction of its timeout, so that the last
page can finish in time.
"""
DELETED_BYTES_MAX = 64 << 20
"""The limit on the total size of the values that a prefix delete removes per page. Replicas load each value to delete
it, which takes time.
"""
PAGE_KEYS_MIN = 1_000
PAGE_KEYS_MAX = 8_192
PAGE_S = 0.3
PAGE_TIMEOUT_FRACTION = 0.1
"""Larger pages cost less per key, but delay other requests for longer. The pages of a request therefore grow from
PAGE_KEYS_MIN keys until one takes PAGE_S, or this fraction of the timeout, or has PAGE_KEYS_MAX keys.
"""
HISTORY_PAGE_KEYS = 128
"""The size of a page if keys have history, which makes each delete many times as expensive."""
DELETES_PER_BLOCK_MIN = 256
BLOCKS_PER_DELETE = 4
"""A page of a prefix delete starts in this many blocks, unless they would have fewer than DELETES_PER_BLOCK_MIN keys.

Two blocks are in flight, so that the nodes can process one while they wait for their disks to store the other.
"""
DELETE = AtomicOperation(SetAction(None))


class PrefixSubmitter(BulkSubmitter, frozen=True):
    async def page(self, after: bytes, last: bytes | None, limit: int, copies: int, timeout_s: float) -> ListOk:
        """List the next keys up to `last`, and give `copies` replicas their records, or raise an error."""
        raise NotImplementedError

    def page_keys_max(self) -> int:
        return PAGE_KEYS_MAX

    def count_page(self, keys: int, is_first: bool) -> None:
        """Count the keys of a page against the caller's rate limit."""


class PrefixDelete(Batch):
    """`after` and `deleted` show the progress, also after an error. `after` is None once no key is left."""

    submitter: PrefixSubmitter = PrefixSubmitter()
    prefix: bytes = b""
    after: bytes | None = b""
    limit: int = 0
    has_one_page: bool = False
    timeouts: float = 1
    """The multiple of its timeout by which the command must end."""
    deleted: int = 0


async def delete_prefix(pipeline: Pipeline, command: PrefixDelete) -> tuple[bytes, Any] | None:
    """Return None, or the key and the outcome of the worst delete that has failed. Raises Refused."""
    table, submitter = pipeline.policies.table, command.submitter
    if command.level is not Level.STRONG and (with_history := table.history_limits_under(command.prefix)):
        raise Refused(PolicyViolation(command.prefix, 0, min(with_history)))
    now_s = asyncio.get_running_loop().time
    started_s, page_keys, is_first = command.started_s or now_s(), PAGE_KEYS_MIN, True

    def step_s() -> float:
        if (left_s := started_s + command.timeout_s * command.timeouts - now_s()) <= 0:
            raise Refused(NotStarted.TIMED_OUT)
        return min(command.timeout_s, left_s)

    while command.after is not None:
        sizes, after = await _read_page(pipeline, command, command.after, page_keys, step_s())
        submitter.count_page(len(sizes), is_first)
        began_s, is_first = now_s(), False
        async with submitter.turn(len(sizes), command.timeout_s):
            if sizes and (failure := await _delete_page(pipeline, command, sizes, step_s())):
                return failure
        command.after = after
        if command.limit or command.has_one_page or now_s() > started_s + TIMEOUT_FRACTION * command.timeout_s:
            break
        target_s, took_s = min(PAGE_S, PAGE_TIMEOUT_FRACTION * command.timeout_s), now_s() - began_s
        page_keys = max(PAGE_KEYS_MIN, min(int(len(sizes) * (target_s / took_s if took_s else 1)), PAGE_KEYS_MAX))
        if after is not None:
            submitter.on_wait()
    return None


async def _read_page(
    pipeline: Pipeline, command: PrefixDelete, after: bytes, page_keys: int, timeout_s: float
) -> tuple[dict[bytes, int], bytes | None]:
    """Return the keys of one page with the sizes of their values, and the key after which the next page starts."""
    page_keys = min(page_keys, command.submitter.page_keys_max())
    if pipeline.policies.table.has_history_under(command.prefix):
        page_keys = min(page_keys, HISTORY_PAGE_KEYS)
    # Any listing proves that as many replicas as its level's default have what it reports.
    proven = quorum_size(command.level, pipeline.node.services.topology().n, None)
    copies = command.needed if command.needed > proven else 0
    page = await command.submitter.page(after, None, command.limit or page_keys, copies, timeout_s)
    sizes = {row.key: row.size for row in page.entries}
    if not command.limit and sum(sizes.values()) > DELETED_BYTES_MAX:
        keys = next(in_batches(sizes, sizes.__getitem__, DELETED_BYTES_MAX))
        if len(keys) < len(sizes):
            return {key: sizes[key] for key in keys}, keys[-1]
    return sizes, page.next_after


async def _delete_page(
    pipeline: Pipeline, command: PrefixDelete, sizes: Mapping[bytes, int], timeout_s: float
) -> tuple[bytes, Any] | None:
    operations = [(key, DELETE) for key in sizes]
    page = Batch(Kind.BULK, operations, command.level, command.needed, timeout_s, command.author, command.submitter)
    page.sizes, results = sizes, Results()
    page.start()
    await command.submitter.admit(page)
    await BatchRun(pipeline, page, results, max(DELETES_PER_BLOCK_MIN, -(-len(sizes) // BLOCKS_PER_DELETE))).run()
    failed = [(operations[index][0], each) for index, each in results.outcomes.items() if type(each) is not WriteOk]
    command.deleted += len(sizes) - len(failed)
    return max(sorted(failed), key=lambda each: isinstance(each[1], Unknown | Exception), default=None)


async def replicate_deleted(command: PrefixDelete, level: Level, last: bytes | None, ended_version: int) -> None:
    """Bring the range that a first attempt has deleted at `level` to the retry's higher `w`, and delete nothing."""
    command.submitter.on_record()
    command.submitter.on_wait()
    after = command.after
    while after is not None:
        if (left_s := command.deadline_s - asyncio.get_running_loop().time()) <= 0:
            raise RetryRefused(Reason.NOT_REPLICATED)
        page = await command.submitter.page(after, last, PAGE_KEYS_MIN, command.needed, left_s)
        # The only tombstone of a weak delete can be on a replica that was not asked.
        if level is not Level.STRONG and any(row.version < ended_version for row in page.entries):
            raise RetryRefused(Reason.KEYS_REMAIN)
        after = page.next_after
