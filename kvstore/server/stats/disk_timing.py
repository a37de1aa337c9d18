"""Times the node's disk operations, for its statistics and metrics and for the traces of slow requests."""

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from time import monotonic

from kvstore.cluster.link.span_recorder import COMMIT, LOAD, RecordedWait, WaitRecorder, join_keys
from kvstore.server.file_probe import FileProbe
from kvstore.server.metrics import Metrics
from kvstore.server.stats.windows import DurationSamples
from kvstore.storage.disk_usage import DiskUsage
from kvstore.storage.engine import CorruptState, IsOnlyCopy, ScanPage, StorageBatch
from kvstore.storage.ranges import RangeBlock, RangeQuery
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite.engine import SqliteEngine


class CommitTimer:
    """Times each group commit, including its retries if the database is blocked."""

    def __init__(self, now_s: Callable[[], float], metrics: Metrics, recorder: WaitRecorder) -> None:
        self._now_s = now_s
        self.samples = DurationSamples(now_s)
        """The durations of recent successful commits."""
        self._metrics = metrics
        self._recorder = recorder
        self._wait: RecordedWait
        self.since_s: float | None = None
        """The monotonic time at which the current commit started, or None if no commit is in progress."""

    def on_started(self, batch: StorageBatch) -> None:
        self.since_s = self._now_s()
        self._wait = self._recorder.begin(COMMIT, join_keys(batch.states), monotonic())

    def on_committed(self) -> None:
        assert self.since_s is not None
        seconds = self._now_s() - self.since_s
        self.since_s = None
        self._recorder.end(self._wait, monotonic())
        self.samples.add(seconds)
        self._metrics.commits.observe(seconds)


class TimedEngine(SqliteEngine):
    """A SqliteEngine that reports the duration of each load and scan to a WaitRecorder."""

    def __init__(
        self,
        directory: Path,
        recorder: WaitRecorder,
        on_failure: Callable[[BaseException], None],
        *,
        is_only_copy: IsOnlyCopy = lambda metadata: False,
    ) -> None:
        super().__init__(directory, on_failure=on_failure, is_only_copy=is_only_copy)
        self._recorder = recorder
        self._free_space = FileProbe(super().free_bytes, "measure the free disk space")
        self._usage = FileProbe(super().disk_usage, "measure the database files")

    def free_bytes(self) -> tuple[int, int]:
        """Return the available and the total bytes of the disk. Raises TimeoutError if it does not respond."""
        return self._free_space.read_blocking()

    def disk_usage(self) -> DiskUsage:
        """Measure the files in the data directory. A disk that does not respond appears to be empty."""
        try:
            return self._usage.read_blocking()
        except TimeoutError:
            return DiskUsage()

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState | CorruptState]:
        """Load the stored states of the keys, and record how long that takes."""
        return await self._timed(keys, super().load(keys))

    async def scan(
        self,
        prefix: bytes,
        after: bytes | None,
        limit: int,
        values: bool,
        value_bytes_max: int,
        as_of_commit: int | None = None,
    ) -> ScanPage:
        """Read one page of the keys with a prefix, and record how long that takes."""
        return await self._timed((), super().scan(prefix, after, limit, values, value_bytes_max, as_of_commit))

    async def read_range(self, query: RangeQuery, as_of_commit: int | None = None) -> RangeBlock:
        """Read one block of a key range, and record how long that takes."""
        return await self._timed((), super().read_range(query, as_of_commit))

    async def _timed[T](self, keys: Sequence[bytes], read: Awaitable[T]) -> T:
        wait = self._recorder.begin(LOAD, join_keys(keys), monotonic())
        try:
            return await read
        finally:
            self._recorder.end(wait, monotonic())
