"""GroupCommit: writes share transactions, keep their order, and are reported as durable only after the commit."""

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from kvstore.storage import group_commit
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageBatch, StorageError
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.record import Hint, Record, ReplicaState
from tests.support.memory_engine import MemoryEngine


class PausableDisk:
    """Wraps a MemoryEngine so that a test can pause its commits and inspect the batches that it received."""

    def __init__(self) -> None:
        self.engine = MemoryEngine(commit_delay=self._delay)
        self.batches: list[StorageBatch] = []
        self._resumed = asyncio.Event()
        self._resumed.set()
        write = self.engine.write

        async def recorded(batch: StorageBatch) -> None:
            self.batches.append(batch)
            await write(batch)

        self.engine.write = recorded  # type: ignore[method-assign]

    async def _delay(self) -> None:
        await self._resumed.wait()

    def pause(self) -> None:
        self._resumed.clear()

    def resume(self) -> None:
        self._resumed.set()


@pytest.fixture
async def disk() -> PausableDisk:
    disk = PausableDisk()
    await disk.engine.open()
    return disk


@pytest.fixture
def failures() -> list[BaseException]:
    return []


@pytest.fixture
async def commits(disk: PausableDisk, failures: list[BaseException]) -> AsyncIterator[GroupCommit]:
    commits = GroupCommit(disk.engine, failures.append)
    commits.start()
    yield commits
    disk.resume()
    await commits.stop()


def state(ballot: int) -> ReplicaState:
    return ReplicaState(ballot, Record(ballot, ballot, False, b"v"))


async def run_ticks(count: int = 5) -> None:
    """Let the event loop run this many iterations."""
    for _ in range(count):
        await asyncio.sleep(0)


async def until(condition: Callable[[], bool]) -> None:
    """Run the event loop until the condition is true, for at most 10 seconds."""
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0)


async def test_writes_of_one_tick_share_one_transaction(disk: PausableDisk, commits: GroupCommit) -> None:
    await run_ticks()
    loop = asyncio.get_running_loop()
    for number in range(1, 4):
        loop.call_soon(commits.put, b"%d" % number, state(number))
    loop.call_soon(commits.set_metadata, "f", b"1")
    ticket = commits.put_displaced(b"k", Record(7, 7, True, b"kept"))
    await commits.wait(ticket)
    assert ticket == commits.committed == 1
    (batch,) = disk.batches
    assert list(batch.states) == [b"1", b"2", b"3"]
    assert batch.metadata == {"f": b"1"}
    assert disk.engine.commit_sequence == 1


async def test_writes_that_arrive_during_a_commit_share_the_next_transaction(
    disk: PausableDisk, commits: GroupCommit
) -> None:
    disk.pause()
    first = commits.put(b"a", state(1))
    await run_ticks()
    later = [commits.put(b"%d" % number, state(number)) for number in range(1, 100)]
    assert (first, set(later)) == (1, {2})
    assert commits.backlog == 100
    disk.resume()
    await commits.wait(2)
    assert [len(batch.states) for batch in disk.batches] == [1, 99]
    assert (commits.backlog, commits.committed) == (0, 2)


async def test_transaction_gathers_rows_until_a_tick_adds_none(
    disk: PausableDisk, commits: GroupCommit, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under load, gathering saves most transactions. A write after an idle tick goes into the next transaction."""
    monkeypatch.setattr(group_commit, "GATHER_S_MAX", 60.0)
    monkeypatch.setattr(group_commit, "QUIET_ROWS_MAX", 0)
    for number in range(20):
        commits.put(b"%d" % number, state(number + 1))
        await asyncio.sleep(0)
        assert not disk.batches
    await commits.wait(1)
    assert [len(batch.states) for batch in disk.batches] == [20]
    commits.put(b"late", state(1))
    await until(lambda: len(disk.batches) == 2)
    assert list(disk.batches[1].states) == [b"late"]


async def test_single_row_after_an_idle_period_does_not_wait_for_more(disk: PausableDisk, commits: GroupCommit) -> None:
    for number in range(20):
        commits.put(b"%d" % number, state(number + 1))
        await asyncio.sleep(0)
    await commits.wait(commits.ticket)
    assert list(disk.batches[0].states) == [b"0"]


@pytest.mark.parametrize("limit", ["GATHER_ROWS_MAX", "GATHER_S_MAX"])
async def test_gathering_ends_at_the_row_limit_or_the_time_limit(
    disk: PausableDisk, commits: GroupCommit, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "GATHER_S_MAX", 60.0)
    monkeypatch.setattr(group_commit, "GATHER_ROWS_MAX", 10**9)
    monkeypatch.setattr(group_commit, "QUIET_ROWS_MAX", 0)
    monkeypatch.setattr(group_commit, limit, 10 if limit == "GATHER_ROWS_MAX" else 0.01)
    number = 0
    async with asyncio.timeout(30):
        while commits.committed == 0:
            number += 1
            commits.put(b"%d" % number, state(number))
            await asyncio.sleep(0)
    if limit == "GATHER_ROWS_MAX":
        assert 10 <= len(disk.batches[0].states) <= 12


async def test_callbacks_run_after_the_commit_and_in_order(disk: PausableDisk, commits: GroupCommit) -> None:
    disk.pause()
    called: list[str] = []
    first = commits.put(b"a", state(1))
    commits.on_durable(first, lambda: called.append(f"1 {commits.committed}"))
    await run_ticks()
    second = commits.put(b"b", state(2))
    commits.on_durable(second, lambda: called.append(f"3 {commits.committed}"))
    commits.on_durable(first, lambda: called.append(f"2 {commits.committed}"))
    await run_ticks(50)
    assert called == []
    disk.resume()
    await commits.wait(second)
    assert called == ["1 1", "2 1", "3 2"]
    commits.on_durable(first, lambda: called.append("immediately"))
    assert called[-1] == "immediately"


async def test_callback_sees_its_write_on_disk(disk: PausableDisk, commits: GroupCommit) -> None:
    seen: list[bool] = []
    ticket = commits.put(b"a", state(1))
    commits.on_durable(ticket, lambda: seen.append(disk.engine.directory.states == {b"a": state(1)}))
    await commits.wait(ticket)
    assert seen == [True]


async def test_callback_can_submit_another_write(disk: PausableDisk, commits: GroupCommit) -> None:
    done = asyncio.Event()

    def put_another() -> None:
        commits.on_durable(commits.put(b"b", state(2)), done.set)

    commits.on_durable(commits.put(b"a", state(1)), put_another)
    await asyncio.wait_for(done.wait(), 5)
    assert disk.engine.directory.states == {b"a": state(1), b"b": state(2)}


async def test_failing_callback_does_not_stop_other_callbacks(commits: GroupCommit) -> None:
    reported: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["exception"]))
    called: list[int] = []
    error = RuntimeError("callback failed")

    def fail() -> None:
        raise error

    ticket = commits.put(b"a", state(1))
    commits.on_durable(ticket, lambda: called.append(1))
    commits.on_durable(ticket, fail)
    commits.on_durable(ticket, lambda: called.append(2))
    await commits.wait(ticket)
    commits.on_durable(ticket, fail)
    assert (called, reported) == ([1, 2], [error, error])
    await commits.wait(commits.put(b"b", state(2)))


async def test_last_state_of_a_key_in_a_batch_wins(disk: PausableDisk, commits: GroupCommit) -> None:
    commits.put(b"a", state(1))
    await commits.wait(commits.put(b"a", state(2)))
    assert disk.batches[0].states == {b"a": state(2)}


async def test_later_put_or_drop_of_a_displaced_write_wins(disk: PausableDisk, commits: GroupCommit) -> None:
    first = Record(1, 1, True, b"1")
    second = Record(2, 2, True, b"2")
    commits.put_displaced(b"k", first)
    commits.drop_displaced(b"k", 1)
    commits.drop_displaced(b"k", 2)
    await commits.wait(commits.put_displaced(b"k", second))
    assert (disk.batches[0].displaced, disk.batches[0].drop_displaced) == ({(b"k", 2): second}, {(b"k", 1)})
    await commits.wait(commits.drop_displaced(b"k", 2))
    assert await disk.engine.displaced_writes() == {}


async def test_stop_commits_all_pending_writes(disk: PausableDisk, commits: GroupCommit) -> None:
    disk.pause()
    commits.put(b"a", state(1))
    await run_ticks()
    commits.put(b"b", state(2))
    stopping = asyncio.ensure_future(commits.stop())
    await run_ticks()
    commits.put(b"c", state(3))
    assert not stopping.done()
    disk.resume()
    await stopping
    await commits.stop()
    assert disk.engine.directory.states == {b"a": state(1), b"b": state(2), b"c": state(3)}
    assert commits.backlog == 0


async def test_write_submitted_before_start_is_committed(disk: PausableDisk) -> None:
    commits = GroupCommit(disk.engine, lambda failure: None)
    ticket = commits.put(b"a", state(1))
    commits.start()
    await commits.wait(ticket)
    await commits.stop()


async def test_no_write_is_reported_durable_after_a_failed_commit(
    disk: PausableDisk, commits: GroupCommit, failures: list[BaseException]
) -> None:
    called: list[int] = []
    disk.pause()
    disk.engine.fail_next_commit("no space left", applied=True)
    first = commits.put(b"a", state(1))
    commits.on_durable(first, lambda: called.append(1))
    waiting = asyncio.ensure_future(commits.wait(first))
    await run_ticks()
    second = commits.put(b"b", state(2))
    commits.on_durable(second, lambda: called.append(2))
    disk.resume()
    with pytest.raises(CommitFailed, match="no space left"):
        await waiting
    await run_ticks(50)
    assert [type(failure) for failure in failures] == [CommitFailed]
    assert (called, commits.committed) == ([], 0)
    with pytest.raises(CommitFailed):
        await commits.wait(second)
    commits.put(b"c", state(3))
    await commits.stop()
    assert len(disk.batches) == 1


async def test_cancelling_a_waiter_does_not_undo_the_write(disk: PausableDisk, commits: GroupCommit) -> None:
    disk.pause()
    ticket = commits.put(b"a", state(1))
    waiting = asyncio.ensure_future(commits.wait(ticket))
    await run_ticks()
    waiting.cancel()
    await run_ticks()
    disk.resume()
    await commits.wait(ticket)
    assert disk.engine.directory.states == {b"a": state(1)}


async def test_full_disk_delays_writes_in_order_until_space_is_freed(
    disk: PausableDisk, commits: GroupCommit, monkeypatch: pytest.MonkeyPatch, failures: list[BaseException]
) -> None:
    monkeypatch.setattr(group_commit, "RETRY_S", 0)
    directory = disk.engine.directory
    await commits.wait(commits.put(b"before", state(1)))
    directory.bytes_free = 0
    called: list[int] = []
    first = commits.put(b"a", state(2))
    commits.on_durable(first, lambda: called.append(1))
    await until(lambda: commits.blocked_by is not None)
    second = commits.put(b"a", state(3))
    commits.set_leaf(5, 55)
    commits.on_durable(second, lambda: called.append(2))
    waiting = asyncio.ensure_future(commits.wait(second))
    attempts = len(disk.batches)
    await until(lambda: len(disk.batches) > attempts + 3)
    assert (called, commits.committed, commits.backlog, waiting.done()) == ([], 1, 2, False)
    assert directory.states == {b"before": state(1)}
    directory.bytes_free = 1
    await waiting
    assert (called, commits.blocked_by, failures) == ([1, 2], None, [])
    assert directory.states == {b"before": state(1), b"a": state(3)}
    assert directory.commit_sequence == 3, "each batch must be committed once, despite the retries"
    assert disk.batches[-2].states == {b"a": state(2)}


async def test_stop_on_a_full_disk_returns_and_fails_the_waiters(
    disk: PausableDisk, commits: GroupCommit, monkeypatch: pytest.MonkeyPatch, failures: list[BaseException]
) -> None:
    monkeypatch.setattr(group_commit, "RETRY_S", 0)
    disk.engine.directory.bytes_free = 0
    called: list[int] = []
    first = commits.put(b"a", state(1))
    commits.on_durable(first, lambda: called.append(1))
    waiting = [asyncio.ensure_future(commits.wait(first))]
    await until(lambda: commits.blocked_by is not None)
    waiting.append(asyncio.ensure_future(commits.wait(commits.put(b"b", state(2)))))
    await run_ticks()
    await asyncio.wait_for(commits.stop(), 5)
    for waiter in waiting:
        with pytest.raises(OutOfDiskSpace):
            await waiter
    with pytest.raises(OutOfDiskSpace):
        await commits.wait(first)
    disk.engine.directory.bytes_free = 1
    await run_ticks(20)
    assert (called, failures, disk.engine.directory.states) == ([], [], {})


async def test_stop_commits_blocked_writes_if_space_was_freed_in_time(
    disk: PausableDisk, commits: GroupCommit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "RETRY_S", 0)
    disk.engine.directory.bytes_free = 0
    commits.put(b"a", state(1))
    await until(lambda: commits.blocked_by is not None)
    disk.engine.directory.bytes_free = 1
    await commits.stop()
    assert disk.engine.directory.states == {b"a": state(1)}


async def test_failed_commit_during_a_disk_full_retry_is_reported(
    disk: PausableDisk, commits: GroupCommit, monkeypatch: pytest.MonkeyPatch, failures: list[BaseException]
) -> None:
    monkeypatch.setattr(group_commit, "RETRY_S", 0)
    disk.engine.directory.bytes_free = 0
    commits.put(b"a", state(1))
    await until(lambda: commits.blocked_by is not None)
    disk.engine.fail_next_commit("fsync failed")
    disk.engine.directory.bytes_free = 1
    await until(lambda: bool(failures))
    assert [type(failure) for failure in failures] == [CommitFailed]


async def test_later_put_or_drop_of_a_key_wins(disk: PausableDisk, commits: GroupCommit) -> None:
    commits.put(b"a", state(1))
    commits.drop(b"a")
    commits.drop(b"b")
    await commits.wait(commits.put(b"b", state(2)))
    assert (disk.batches[0].states, disk.batches[0].drop) == ({b"b": state(2)}, {b"a"})
    await commits.wait(commits.drop(b"b"))
    assert disk.engine.directory.states == {}


async def test_later_put_or_drop_of_a_hint_wins(disk: PausableDisk, commits: GroupCommit) -> None:
    hint = Hint(b"k", Record(1, 1, True, b"v"), (1,), False)
    commits.put_hint(1, hint)
    commits.drop_hint(1)
    commits.drop_hint(2)
    await commits.wait(commits.put_hint(2, hint))
    assert (disk.batches[0].hints, disk.batches[0].drop_hints) == ({2: hint}, {1})
    await commits.wait(commits.drop_hint(2))
    assert disk.engine.directory.hints == {}


async def test_leaf_sums_are_committed_with_the_rows_that_changed_them(
    disk: PausableDisk, commits: GroupCommit
) -> None:
    disk.pause()
    commits.set_leaf(1, 10)
    commits.put(b"a", state(1))
    await run_ticks()
    commits.set_leaf(1, 11)
    last = commits.put(b"b", state(1))
    disk.resume()
    await commits.wait(last)
    assert [(set(batch.states), batch.leaves) for batch in disk.batches] == [({b"a"}, {1: 10}), ({b"b"}, {1: 11})]


async def test_set_all_leaves_replaces_corrupt_leaves(disk: PausableDisk, commits: GroupCommit) -> None:
    disk.engine.directory.leaves = {9: 9}
    disk.engine.directory.leaves_are_corrupt = True
    commits.set_leaf(1, 10)
    commits.put(b"a", state(1))
    ticket = commits.set_all_leaves({1: 11, 2: 22})
    commits.set_leaf(2, 23)
    await commits.wait(ticket)
    assert (disk.engine.directory.leaves, disk.engine.directory.leaves_are_corrupt) == ({1: 11, 2: 23}, False)
    await commits.wait(commits.set_all_leaves({}))
    assert disk.engine.directory.leaves == {}, "a batch that only clears the leaves must be written"


async def test_ticket_covers_all_writes_submitted_so_far(disk: PausableDisk, commits: GroupCommit) -> None:
    assert commits.ticket == 0
    disk.pause()
    commits.put(b"a", state(1))
    assert commits.ticket == 1
    await run_ticks()
    assert commits.ticket == 1, "the ticket must cover the commit in progress"
    commits.drop_hint(1)
    assert commits.ticket == 2
    disk.resume()
    await commits.wait(commits.ticket)
    assert commits.ticket == commits.committed == 2


# Exclusive work, which must not overlap a transaction.


async def test_exclusive_work_runs_between_two_transactions(disk: PausableDisk, commits: GroupCommit) -> None:
    disk.pause()
    first = commits.put(b"a", state(1))
    await run_ticks()
    order: list[object] = []
    may_end = asyncio.Event()

    async def work() -> str:
        order.append(commits.committed)
        await may_end.wait()
        return "done"

    task = asyncio.create_task(commits.run_exclusive(work))
    await run_ticks()
    assert order == []
    disk.resume()
    await run_ticks()
    second = commits.put(b"b", state(2))
    await run_ticks()
    assert order == [first]
    assert len(disk.batches) == 1
    may_end.set()
    assert await task == "done"
    await commits.wait(second)


async def test_exclusive_work_runs_on_an_idle_writer_and_propagates_its_error(commits: GroupCommit) -> None:
    async def work() -> None:
        raise OutOfDiskSpace("disk full")

    with pytest.raises(OutOfDiskSpace):
        await commits.run_exclusive(work)
    await commits.wait(commits.put(b"a", state(1)))


async def test_exclusive_work_is_skipped_if_its_caller_was_cancelled(disk: PausableDisk, commits: GroupCommit) -> None:
    disk.pause()
    ticket = commits.put(b"a", state(1))
    await run_ticks()
    done: list[int] = []

    async def work() -> None:
        done.append(1)

    task = asyncio.create_task(commits.run_exclusive(work))
    await run_ticks()
    task.cancel()
    disk.resume()
    await commits.wait(ticket)
    await run_ticks()
    assert done == []


async def test_failed_commit_in_exclusive_work_stops_the_writer(
    commits: GroupCommit, failures: list[BaseException]
) -> None:
    async def work() -> None:
        raise CommitFailed("the disk is gone")

    with pytest.raises(CommitFailed):
        await commits.run_exclusive(work)
    assert len(failures) == 1
    with pytest.raises(StorageError):
        await commits.run_exclusive(work)


async def test_exclusive_work_is_rejected_after_stop(disk: PausableDisk, commits: GroupCommit) -> None:
    await commits.stop()

    async def work() -> None:
        raise AssertionError("exclusive work must not run after stop()")

    with pytest.raises(StorageError):
        await commits.run_exclusive(work)


async def test_repaired_leaf_is_written_even_without_a_row(disk: PausableDisk, commits: GroupCommit) -> None:
    await commits.wait(commits.repair_leaf(3, 17))
    assert disk.engine.directory.leaves == {3: 17}
