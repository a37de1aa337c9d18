"""Opens the source and the target of `kvstore copy`, and runs the kind of copy that suits them."""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, closing, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from kvstore.api.bodies.copy_state import PROMOTED
from kvstore.api.parsers.addresses import HostPort
from kvstore.backends.file.store import FileStore
from kvstore.cli.commands.copy import advice
from kvstore.cli.commands.copy.outages import OutageNotices
from kvstore.cli.commands.copy.preconditions import (
    ReadAccess,
    guarding_source,
    rejects_token,
    require_all_keys_in_backup,
    require_known_policy,
    require_policy_access,
    require_storable_policies,
)
from kvstore.cli.common import signals
from kvstore.cli.common.backups.files import check_backups, summarize_backup
from kvstore.cli.common.backups.snapshot import save_snapshot
from kvstore.cli.common.connect import no_response_as_unreachable
from kvstore.cli.common.errors import CommandFailed, ExitCode, exit_code_of
from kvstore.cli.common.locations import SAME_STORE_MESSAGE, CopyLocation
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.errors import KvstoreError, NotAllowed
from kvstore.tools.backup.chain import load_chain
from kvstore.tools.backup.completeness import lost_data
from kvstore.tools.copy.backup_source import (
    BackupSource,
    CopySource,
    merge,
    restore_into_file,
    save,
    save_file,
)
from kvstore.tools.copy.checkpoint import CopyCheckpoint
from kvstore.tools.copy.copier import Copier, check
from kvstore.tools.copy.copy_back import allow_reverse_copy
from kvstore.tools.copy.endpoint import PROBE_REJECTIONS, StoreEndpoint
from kvstore.tools.copy.follower import Follower, checking_during
from kvstore.tools.copy.policies import PolicyCopier, compare_policies
from kvstore.tools.copy.report import CopyReport
from kvstore.tools.copy.source_guard import SourceChanged, SourceGuard
from kvstore.tools.copy.source_records import SourceRecords
from kvstore.tools.copy.target_guard import TargetGuard
from kvstore.tools.copy.votes import cluster_votes, copy_votes, local_votes
from kvstore.tools.errors import describe_error, is_token_rejected, without_outcome
from kvstore.tools.hidden_keys import InvalidKeys

COMPLETE_STATUS = "the copy is complete"
UNFINISHED_COPY_STATUS = "the copy is not complete; run the same command again to resume"
UNFINISHED_BACKUP_STATUS = "the backup is not complete; run the same command again to start over"
_NOT_COPIED = "history, versions, locks, fencing tokens and access tokens are not copied"
SCOPE_NOTICE = f"copying values, content types and TTLs; policies (see --policies), {_NOT_COPIED}"
POLICIES_SCOPE_NOTICE = f"copying values, content types, TTLs and policies; {_NOT_COPIED}"
FULL_SCOPE_NOTICE = (
    "copying values, content types, TTLs, policies and history; versions, locks and access tokens are not copied"
)
HISTORY_LEFT_NOTICE = (
    "the backup has policies or history; to get both back, copy it without --prefix into a new file, or load it into a "
    "new cluster with `kvstore restore`"
)


class CopyJob:
    """One execution of `kvstore copy`, with the parsed arguments and options."""

    def __init__(
        self,
        source: CopyLocation,
        target: CopyLocation,
        prefix: str,
        *,
        follows: bool,
        only_checks: bool,
        deletes: bool,
        timeout_s: float,
        metrics_address: HostPort | None,
        accepted_source: str | None,
        with_policies: bool,
        accepts_loss: bool,
        with_votes: bool,
        into_promoted: bool,
        credential_files: Mapping[str, str],
    ) -> None:
        self.source = source
        self.target = target
        self.prefix = prefix
        self.follows = follows
        self.only_checks = only_checks
        self.deletes = deletes
        self.timeout_s = timeout_s
        """How long to keep retrying when the source or the target does not respond."""
        self.metrics_address = metrics_address
        self.accepted_source = accepted_source
        """The value of --accept-source."""
        self.with_policies = with_policies
        self.accepts_loss = accepts_loss
        self.with_votes = with_votes
        self.into_promoted = into_promoted
        self.credential_files = credential_files
        """The credential files on the command line, which the commands in error messages repeat."""

    def run(self) -> CopyReport:
        """Run the copy or the comparison, and return its report.

        Raises ToolFailed, UsageError, BackupError or OSError on failure.
        """
        with ProgressDisplay() as self._progress:
            self._report = CopyReport(self._progress.show, self._progress.print_line, follows=self.follows)
            self._read_access: dict[str, ReadAccess] = {}
            """The checks of the stores whose keys must all be readable, by role."""
            self._outage_checks: list[Callable[[], Awaitable[None]]] = []
            try:
                signals.run(self._run())
            except SourceChanged as error:
                message = advice.source_changed(
                    error,
                    self.source,
                    self.target,
                    self.prefix,
                    self.credential_files,
                    with_policies=self.with_policies,
                )
                raise CommandFailed(message, ExitCode.CONDITION_FAILED) from None
            except KvstoreError as error:
                if error.code == PROMOTED:
                    message = advice.target_promoted(self.target, self.credential_files)
                    raise CommandFailed(message, ExitCode.CONDITION_FAILED) from None
                raise _command_error(error, signals.state.change_status, "A request failed during the copy: ") from None
            except OSError as error:
                if not signals.state.change_status:
                    raise
                raise CommandFailed(f"{error}; {signals.state.change_status}") from None
        return self._report

    async def _run(self) -> None:
        async with AsyncExitStack() as stack:
            # The port is bound first, so that a wrong address fails before anything is written.
            self._listener = stack.enter_context(_listen(self.metrics_address)) if self.metrics_address else None
            source = await self._open(self.source, stack)
            if self.only_checks:
                target = await self._open(self.target, stack)
                await check(source, target, self._report)
                if self.with_policies:
                    await compare_policies(source, target, self._report)
                await self._find_hidden_keys(source, target)
            elif self.target.kind == "backup":
                await self._copy_to_backup(source, Path(self.target.address))
            else:
                target = await self._open_store(self.target, stack)
                try:
                    await self._copy_to_store(source, target)
                except NotAllowed as error:
                    if not is_token_rejected(error):
                        raise
                    role = "FROM" if self.source.kind == "cluster" and not await rejects_token(target) else "TO"
                    raise _command_error(error, advice.token_rejected(role), f"Token rejected by {role}: ") from None

    async def _open(self, location: CopyLocation, stack: AsyncExitStack) -> CopySource:
        """Open a store, or verify and open a backup together with the backups that it builds on."""
        if location.kind != "backup":
            return await self._open_store(location, stack)
        chain = load_chain([Path(location.address)], location.encryption_key)
        check_backups(chain, self._progress)
        summarize_backup(chain[-1])  # This warns about data that the backup omits.
        self._report.lost_data = lost_data(chain[-1].trailer.omitted, needs_locks_and_tokens=False)
        if self.deletes and self.target.kind != "backup":
            require_all_keys_in_backup(chain[-1], self.prefix)
        return BackupSource(chain, self.prefix)

    async def _open_store(self, location: CopyLocation, stack: AsyncExitStack) -> StoreEndpoint:
        """Open a cluster, engine or file, and check that it responds. Raises CommandFailed if it does not."""
        notices = OutageNotices(location.role, self._progress.print_line)
        only_reads = self.only_checks or (location is self.source and not self.follows)
        store = location.create_store(only_reads=only_reads)
        endpoint = StoreEndpoint(store, self.prefix, self.timeout_s, notices.on_retry)
        self._outage_checks.append(partial(notices.check, endpoint))
        stack.push_async_callback(endpoint.store.close)
        if location is self.source:
            self._report.invalid_keys = InvalidKeys(store, self.prefix)
        try:
            with no_response_as_unreachable():
                await endpoint.store.open()
                await endpoint.sample_keys()
        except KvstoreError as error:
            raise _command_error(
                error, advice.for_credentials(error, location), f"Cannot open {location.role}: "
            ) from None
        if self.with_policies and (self.only_checks or self.target.kind != "backup"):
            await require_policy_access(location, endpoint, self._progress.print_line)
        if location is self.source or self.only_checks or self.deletes:
            self._read_access[location.role] = ReadAccess(location, endpoint)
        await self._check_visibility(location, endpoint)
        return endpoint

    async def _check_visibility(self, location: CopyLocation, endpoint: StoreEndpoint) -> None:
        if access := self._read_access.get(location.role):
            await endpoint.retry(access.check)
        if location is self.source and self._report.invalid_keys is not None:
            await endpoint.retry(self._report.invalid_keys.find_unlisted)

    async def _find_hidden_keys(self, source: CopySource, target: CopySource) -> None:
        """Repeat the checks from the start of the copy, because a token file or the keys may have changed since."""
        for location, endpoint in ((self.source, source), (self.target, target)):
            if isinstance(endpoint, StoreEndpoint):
                await self._check_visibility(location, endpoint)

    async def _copy_to_backup(self, source: CopySource, path: Path) -> None:
        """Write a backup file by merging a chain of backups, taking a snapshot, or reading an engine's keys."""
        report = self._report
        key = self.target.encryption_key
        if isinstance(source, BackupSource):
            if path in [backup.path.resolve() for backup in source.chain]:
                raise click.UsageError(
                    f"Cannot overwrite {path}, because the backup in FROM builds on it. Nothing was copied. "
                    "Choose a different target."
                )
            backup = merge(source, path, key)
        elif self.source.kind == "cluster":
            async with self.source.nodes() as nodes:
                backup = await save_snapshot(nodes, lambda _: path, [], self._progress, self.prefix, key)
        elif isinstance(source.store, FileStore):
            report.print_line(POLICIES_SCOPE_NOTICE if self.prefix else FULL_SCOPE_NOTICE)
            signals.state.change_status = UNFINISHED_BACKUP_STATUS
            backup = await save_file(source.store, self.prefix, self.timeout_s, path, report, key)
        else:
            report.print_line(POLICIES_SCOPE_NOTICE)
            signals.state.change_status = UNFINISHED_BACKUP_STATUS
            backup = await save(source, path, report, key)
            signals.state.change_status = (
                "the backup is written, but was not compared with FROM; use --check to compare"
            )
            await check(source, BackupSource([backup], self.prefix), report)
        signals.state.change_status = COMPLETE_STATUS
        summarize_backup(backup)  # This warns about data that the backup omits.
        report.lost_data = lost_data(
            backup.trailer.omitted, needs_locks_and_tokens=self.source.kind == "cluster" and not self.prefix
        )
        report.keys = report.written = report.checked = backup.trailer.keys

    async def _copy_to_store(self, source: CopySource, target: StoreEndpoint) -> None:
        """Copy keys into a cluster, engine or file.

        If the copy is complete, delete the checkpoint file that is kept for resuming it.
        """
        if self.with_policies and self.deletes and isinstance(source, StoreEndpoint):
            await require_known_policy(source, target)
        if self.with_policies and self.target.kind == "engine":
            await require_storable_policies(source)
        target_guard = TargetGuard(target, self._names, ignores_promotion=self.into_promoted)
        await target_guard.start()
        if isinstance(source, StoreEndpoint) and self.source.kind == self.target.kind != "file":
            # If the target rejects the probe, the copy shows whether it rejects keys too.
            with suppress(*PROBE_REJECTIONS):
                if await source.is_same_as(target):
                    raise click.UsageError(SAME_STORE_MESSAGE)
        policies = None
        if self.with_policies:
            policies = PolicyCopier(source, target, self._report, deletes=self.deletes, accepts_loss=self.accepts_loss)
            await policies.require_no_loss()
        signals.state.change_status = UNFINISHED_COPY_STATUS
        restored = await self._restore_or_announce_scope(source, target)
        with closing(self._open_checkpoint()) as checkpoint:
            copier = Copier(source, target, checkpoint, self._report, deletes=self.deletes, policies=policies)
            if isinstance(source, StoreEndpoint):
                await self._copy_between_stores(source, copier, target_guard)
            else:
                await target_guard.run(copier.run, self._start_over)
                self._report.written += restored
                await self._find_hidden_keys(source, target)
                await self._copy_votes(source, target)
            if self._report.is_complete:
                checkpoint.delete()
                signals.state.change_status = COMPLETE_STATUS

    async def _copy_votes(self, source: CopySource, target: StoreEndpoint) -> None:
        """Copy the votes. This comes last, because no watch reports the votes that are decided during a copy."""
        if not self.with_votes:
            return
        report = self._report
        async with AsyncExitStack() as stack:
            if isinstance(source, BackupSource):
                pages = source.votes()
            elif self.source.kind == "cluster":
                nodes = await stack.enter_async_context(self.source.nodes())
                pages = cluster_votes(source, nodes, report)
            else:
                pages = local_votes(source, report.print_line)
            await copy_votes(await stack.enter_async_context(aclosing(pages)), target, report)

    async def _start_over(self) -> None:
        self._report.print_line("TO was replaced, emptied or put back to an earlier state; copying all keys again")
        self._report.start_over()

    async def _restore_or_announce_scope(self, source: CopySource, target: StoreEndpoint) -> int:
        """Say what the copy includes, and restore a backup with more than keys if the target is an empty file.

        Return the number of restored keys.
        """
        notices = [POLICIES_SCOPE_NOTICE if self.with_policies else SCOPE_NOTICE]
        restored = None
        if isinstance(source, BackupSource):
            has_history = source.has_policies_or_history
            if isinstance(target.store, FileStore) and not self.prefix and (has_history or source.has_votes_or_fences):
                restored = await restore_into_file(source, target.store, self.timeout_s, with_votes=self.with_votes)
            if restored is not None:
                notices = [FULL_SCOPE_NOTICE]
            elif has_history:
                notices.append(HISTORY_LEFT_NOTICE)
        for notice in notices:
            self._report.print_line(notice)
        return restored or 0

    async def _copy_between_stores(self, source: StoreEndpoint, copier: Copier, target_guard: TargetGuard) -> None:
        """Run a copy whose source can change, and stop it if that source is replaced or goes back."""
        report = self._report
        reads_file_once = self.source.kind == "file" and not self.follows
        records = SourceRecords(copier.target, self.target.identifiers, report.print_line)
        guard = SourceGuard(source, self.source.identifiers, records, report, reads_file_once=reads_file_once)
        guard.check_access = self._read_access[self.source.role].check

        async def on_caught_up() -> None:
            if report.is_complete:
                await guard.record_progress(is_filling=False)
                source_records = SourceRecords(source, self.source.identifiers, report.print_line)
                await allow_reverse_copy(source_records, records, report, may_write_source=not reads_file_once)
            elif report.has_refusals:  # A copy back must not delete the refused keys from the source.
                await guard.record_progress(is_filling=True)

        async def start_over() -> None:
            await self._start_over()
            await guard.record_progress(is_filling=True)

        is_lasting = self.follows or self.deletes
        await guard.identify(self.accepted_source, copier.checkpoint, is_lasting=is_lasting, policies=copier.policies)
        async with guarding_source(guard, self.source, source):
            if self.follows:
                follower = Follower(source, copier, target_guard, on_caught_up)
                checks = (guard.check_while_idle, target_guard.check_promotion, *self._outage_checks)
                async with self._serving_metrics(follower):
                    await self._follow(follower, checking_during(lambda: follower.run(start_over), checks))
            else:
                await target_guard.run(copier.run, start_over)
            await self._find_hidden_keys(source, copier.target)
            await self._copy_votes(source, copier.target)
        await on_caught_up()
        if report.is_complete:
            await guard.finish()

    @property
    def _names(self) -> tuple[str, ...]:
        """The strings that identify this copy. Changing them would orphan existing checkpoints."""
        return (*self.source.identifiers, "to", *self.target.identifiers, self.prefix)

    def _open_checkpoint(self) -> CopyCheckpoint:
        """Open the file that records the copied keys, so that an interrupted copy can be resumed.

        If that fails, print a warning and use a temporary file.
        """
        try:
            return CopyCheckpoint(*self._names)
        except OSError as error:
            self._report.print_line(
                f"cannot open the checkpoint {error.filename}: {error.strerror}; if this copy is interrupted, "
                "resume it with --delete to remove the keys that were deleted from FROM in the meantime"
            )
            return CopyCheckpoint()

    def _serving_metrics(self, follower: Follower) -> AbstractAsyncContextManager[None]:
        if self._listener is None:
            return nullcontext()
        from kvstore.tools.copy.metrics import serving_metrics  # noqa: PLC0415 - imports aiohttp, which is slow

        self._report.print_line(f"serving metrics on http://{HostPort(*self._listener.getsockname()[:2])}/metrics")
        return serving_metrics(self._listener, follower)

    async def _follow(self, follower: Follower, following: Coroutine[Any, Any, None]) -> None:
        """Keep copying changed keys until a signal arrives.

        The first signal finishes the copy cleanly, and the second aborts it.
        """
        running = asyncio.ensure_future(following)
        with suppress(asyncio.CancelledError):
            await asyncio.wait([running])
        if not running.done():
            follower.finish()
            remaining = "the last changes" if follower.has_caught_up else "all remaining keys, which may take a while"
            self._report.print_line(f"finishing: copying {remaining}; press Ctrl-C again to abort")
        await running


def _listen(address: HostPort) -> socket.socket:
    """Return a listening socket for the metrics. Raises CommandFailed if the address cannot be bound."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        return socket.create_server((address.host, address.port), family=family)
    except OSError as error:
        reason = str(error.strerror).partition(" (while")[0]  # create_server() appends the address.
        raise CommandFailed(
            f"Cannot listen on {address}: {reason}. Nothing was copied. Choose another address for --metrics."
        ) from None


def _command_error(error: KvstoreError, remedy: str, message_prefix: str) -> CommandFailed:
    """Return a CommandFailed with the error's exit code and the message "<prefix><error>; <remedy>"."""
    cause = without_outcome(describe_error(error)) if signals.state.change_status else describe_error(error).rstrip(".")
    message = "; ".join(filter(None, [cause, remedy]))
    return CommandFailed(message_prefix + message, exit_code_of(error))
