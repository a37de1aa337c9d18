"""Opens the database of a node, and handles database corruption and failed commits."""

import asyncio
import contextlib
import sys
from collections.abc import Mapping

import structlog

from kvstore.cluster.link.span_recorder import WaitRecorder
from kvstore.cluster.membership.directory_state import DirectoryState
from kvstore.cluster.recovery.quarantine import mark_database_corrupt
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.node.exits import exit_now, exit_within
from kvstore.server.stats.disk_timing import CommitTimer, TimedEngine
from kvstore.storage.engine import (
    CommitFailed,
    CommitHitCorruption,
    DatabaseCheck,
    DataDirectoryCorrupt,
    DataDirectoryUnusable,
    StaleLog,
    StorageError,
)
from kvstore.storage.filesystem_check import copy_on_write_file_system_of
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.open_files import READS_TO_CONFIRM
from kvstore.storage.sqlite.recheck import rule_out_read_errors

STARTUP_BYTES = 1 << 20
"""A new database and its log fit into this much disk space. With less, a full disk explains a failure to open them."""
FILES_CHECK_S = 1.0
"""How often a node checks that its files are still in place. Every commit checks that too."""
log = structlog.get_logger()


class NodeDatabase:
    """Owns the storage engine of a node and the queue that batches writes into commits.

    `open` replaces `engine` and `commits` if the database is corrupt, so read these attributes only after `open`.
    """

    def __init__(self, config: NodeConfig, recorder: WaitRecorder, commit_timer: CommitTimer) -> None:
        self._config = config
        self._recorder = recorder
        self._commit_timer = commit_timer
        self._create_engine()

    def _create_engine(self) -> None:
        # Some writes bypass the group commit, so the engine must be able to end the process too.
        self.engine = TimedEngine(
            self._config.data, self._recorder, self._exit_after_failed_commit, is_only_copy=self._is_only_copy
        )
        self.commits = GroupCommit(self.engine, self._exit_after_failed_commit, self._commit_timer)

    async def open(self, check: DatabaseCheck | None) -> None:
        """Open the database. If it is corrupt and other nodes have replicas, replace it with an empty one.

        `check` can refuse the database before anything is written. Raises StorageError if the data directory cannot be
        used.
        """
        if (file_system := copy_on_write_file_system_of(str(self._config.data))) is not None:
            log.warning(
                "the data directory is on a copy-on-write file system, where a full disk can crash the node and keep "
                "it from starting; move the directory to ext4 or XFS, or never let this disk fill up",
                file_system=file_system,
                data=str(self._config.data),
            )
        try:
            await self._open_or_replace(check)
        except (StorageError, OSError) as error:
            usage = self.engine.disk_usage()
            if usage.set_aside and self.engine.free_bytes()[0] < STARTUP_BYTES:
                raise DataDirectoryUnusable(
                    f"Disk full: there is no space to open the database. {usage.describe_set_aside()}. Then start the "
                    f"node again. The error was: {error}"
                ) from error
            raise
        if (usage := self.engine.disk_usage()).set_aside:
            log.warning("the data directory holds corrupt files that were set aside", advice=usage.describe_set_aside())

    async def _open_or_replace(self, check: DatabaseCheck | None) -> None:
        """Open the database. It counts as corrupt only if that fails repeatedly while its files can be read."""
        for attempts_left in reversed(range(READS_TO_CONFIRM)):
            try:
                await self.engine.open(check)
                return
            except StaleLog:  # A failed read can look like this too.
                if not attempts_left:
                    raise
                await self._prepare_to_read_again()
            except DataDirectoryCorrupt as corruption:
                if attempts_left:
                    log.warning("the disk failed or the database is corrupt; reading it again", error=str(corruption))
                    await self._prepare_to_read_again()
                elif self._has_other_replicas:
                    await self._replace_corrupt_database(corruption)
                else:
                    raise

    async def _prepare_to_read_again(self) -> None:
        await asyncio.to_thread(rule_out_read_errors, self._config.data)
        self._create_engine()

    async def watch_files(self) -> None:
        """Exit the process when the database or its log is removed or replaced, even if the node is idle."""
        try:
            while True:
                await asyncio.sleep(FILES_CHECK_S)
                await self.engine.verify_files()
        except CommitFailed as failure:
            self._exit_after_failed_commit(failure)

    async def close(self) -> None:
        """Commit the queued writes and close the database. This is safe to call after `open` has failed."""
        await self.commits.stop()
        with contextlib.suppress(CommitFailed):
            await self.engine.close()

    def mark_corrupt(self, reason: str) -> bool:
        """Mark the database as corrupt, so that the next start checks it, and replaces it if it is damaged.

        Returns False if no other node has replicas, or if the marker cannot be written.
        """
        return self._has_other_replicas and mark_database_corrupt(self.engine, reason)

    @property
    def _has_other_replicas(self) -> bool:
        return bool(self._config.join) or min(self._config.replicas, len(self._config.members)) > 1

    def _is_only_copy(self, metadata: Mapping[str, bytes]) -> bool:
        topology = DirectoryState(metadata).topology()
        return not self._has_other_replicas if topology is None else topology.n == 1

    async def _replace_corrupt_database(self, corruption: DataDirectoryCorrupt) -> None:
        """Move the corrupt database aside, and create an empty one that must be recovered before the node serves."""
        await self.engine.close()
        moved_to = SqliteEngine.set_aside(self._config.data)
        reason = f"its database was corrupt and has been moved to {moved_to.name}: {corruption}".removesuffix(".")
        log.error("corrupt database moved aside; this node will recover its data from other replicas", reason=reason)
        self._create_engine()
        await self.engine.open()
        # Record the need for recovery at once. Otherwise, if the databases of all nodes were corrupt, their empty
        # data directories would look like those of a new cluster.
        await self.engine.write(DirectoryState(self.engine.metadata).schedule_recovery(reason))

    def _exit_after_failed_commit(self, error: BaseException) -> None:
        """Exit the process at once after a failed disk commit.

        The writes may or may not be on disk, so the state in memory can no longer be trusted.
        """
        try:
            exit_within()  # Marking the database as corrupt can block on the disk.
            log.error("commit failed; this node is exiting without acknowledging the affected writes", error=str(error))
            message = str(error)
            if isinstance(error, CommitHitCorruption) and self.mark_corrupt(f"a commit failed: {error.__cause__}"):
                message += " If the damage is still there at its next start, the node moves this database aside."
            print(f"kvstore: {message}", file=sys.stderr, flush=True)
        finally:  # Exit even if logging fails. The log may be on the disk that has just failed.
            exit_now()
