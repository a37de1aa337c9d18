"""Opens both sides, and carries out the kind of copy that suits them."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

import click

from kvstore.api.addresses import parse_endpoints
from kvstore.api.connection_problems import CERTIFICATE, connection_problem
from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.commands.backup.save import save_snapshot
from kvstore.cli.commands.copy.endpoints import THE_SAME, Place
from kvstore.cli.common import signals
from kvstore.cli.common.backup_files import checking, described
from kvstore.cli.common.connect import no_response_as_unreachable
from kvstore.cli.common.errors import CommandFailed, describe_error, exit_code_of
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.errors import KvstoreError, NotAllowed
from kvstore.tools.backup.chain import load_chain
from kvstore.tools.copy.backup_source import BackupSource, merge, save
from kvstore.tools.copy.checkpoint import CopyCheckpoint, UnknownCheckpointVersion
from kvstore.tools.copy.copier import Copier, check
from kvstore.tools.copy.endpoint import PROBE_REJECTIONS, StoreEndpoint
from kvstore.tools.copy.follower import Follower
from kvstore.tools.copy.report import CopyReport

COMPLETE = "the copy is complete"
UNFINISHED = "the copy is not complete: the same command resumes it"
UNSAVED = "the backup is not complete: the same command begins it anew"
WHAT_TRAVELS = "values, content types and times to live travel; versions, locks, fences, votes and tokens don't"
TROUBLE_EVERY_S = 5.0


@dataclass
class Job:
    """One command."""

    source: Place
    target: Place
    prefix: str
    follows: bool
    only_checks: bool
    deletes: bool
    patience_s: float

    def run(self) -> CopyReport:
        """Raises CommandFailed, UsageError, BackupError, OSError."""
        with ProgressDisplay() as self._progress:
            self._report = CopyReport(self._progress.show, self._progress.print_line)
            self._quiet_until_s = 0.0
            try:
                signals.run(self._run())
            except KvstoreError as error:
                raise _failed(error, signals.change_status(), "a step failed: ") from None
            except OSError as error:
                if not signals.change_status():
                    raise
                raise CommandFailed(f"{error}; {signals.change_status()}") from None
        return self._report

    async def _run(self) -> None:
        async with AsyncExitStack() as stack:
            source = await self._opened(self.source, stack)
            if self.only_checks:
                await check(source, await self._opened(self.target, stack), self._report)
            elif self.target.kind == "backup":
                await self._into_backup(source, Path(self.target.address))
            else:
                await self._into_store(source, await self._reached(self.target, stack))

    async def _opened(self, place: Place, stack: AsyncExitStack) -> StoreEndpoint | BackupSource:
        if place.kind != "backup":
            return await self._reached(place, stack)
        chain = load_chain([Path(place.address)])
        for backup in chain:
            backup.check(checking(self._progress, backup.path))
        described(chain[-1])
        return BackupSource(chain, self.prefix)

    async def _reached(self, place: Place, stack: AsyncExitStack) -> StoreEndpoint:
        def on_trouble(error: Exception) -> None:
            if monotonic() > self._quiet_until_s:
                self._quiet_until_s = monotonic() + TROUBLE_EVERY_S
                self._progress.print_line(f"trying {place.role} again: {error}")

        side = StoreEndpoint(place.store(), self.prefix, self.patience_s, on_trouble)
        stack.push_async_callback(side.store.close)
        try:
            with no_response_as_unreachable():
                await side.store.open()
                await side.sample_keys()
        except KvstoreError as error:
            raise _failed(error, _own_credentials(error, place.role), f"{place.role}: ") from None
        return side

    async def _into_backup(self, source: StoreEndpoint | BackupSource, path: Path) -> None:
        report = self._report
        credentials = self.source.credentials
        if isinstance(source, BackupSource):
            if path in [one.path.resolve() for one in source.chain]:
                raise click.UsageError(f"FROM builds on {path}, and nothing was copied; name another target")
            backup = merge(source, path)
        elif self.source.kind == "cluster":
            async with Nodes(parse_endpoints(self.source.address, credentials.scheme), credentials) as nodes:
                backup = await save_snapshot(nodes, lambda _: path, [], self._progress, self.prefix)
        else:
            report.print_line(WHAT_TRAVELS)
            signals.set_change_status(UNSAVED)
            backup = await save(source, path, report)
            signals.set_change_status("the backup is written, but not compared with FROM: --check does that")
            await check(source, BackupSource([backup], self.prefix), report)
        signals.set_change_status(COMPLETE)
        described(backup)
        report.keys = report.written = report.checked = backup.trailer.keys

    async def _into_store(self, source: StoreEndpoint | BackupSource, target: StoreEndpoint) -> None:
        if isinstance(source, StoreEndpoint) and self.source.kind == self.target.kind != "file":
            with suppress(*PROBE_REJECTIONS):  # the keys will tell whether they are refused, too
                if await source.is_same_as(target):
                    raise click.UsageError(THE_SAME)
        self._report.print_line(WHAT_TRAVELS)
        signals.set_change_status(UNFINISHED)
        with closing(self._ledger()) as ledger:
            copier = Copier(source, target, ledger, self._report, deletes=self.deletes)
            if self.follows and isinstance(source, StoreEndpoint):
                await self._follow(Follower(source, copier))
            else:
                await copier.run()
            if not self._report.different.count and not self._report.refused:
                ledger.delete()
                signals.set_change_status(COMPLETE)

    def _ledger(self) -> CopyCheckpoint:
        try:
            return CopyCheckpoint(*self.source.names, "to", *self.target.names, self.prefix)
        except UnknownCheckpointVersion as error:
            raise CommandFailed(str(error)) from None
        except OSError as error:
            self._report.print_line(
                f"{error.filename}: {error.strerror}; a resumed copy will need --delete to end exact"
            )
            return CopyCheckpoint()

    async def _follow(self, follower: Follower) -> None:
        """The first signal has it finish, the second ends it."""
        running = asyncio.ensure_future(follower.run())
        with suppress(asyncio.CancelledError):
            await asyncio.wait([running])
        if not running.done():
            follower.finish()
            left = "the last changes" if follower.has_caught_up else "all that is left, which may take a while"
            self._report.print_line(f"finishing: bringing over {left}; a second Ctrl-C gives up")
        await running


def _failed(error: KvstoreError, advice: str, where: str) -> CommandFailed:
    return CommandFailed(
        where + "; ".join(filter(None, [describe_error(error).rstrip("."), advice])), exit_code_of(error)
    )


def _own_credentials(error: KvstoreError, role: str) -> str:
    """Advice, where they may be the fault."""
    flag = f"--{role.lower()}"
    if isinstance(error, NotAllowed):
        return f"a cluster's token goes in KVSTORE_{role}_TOKEN or {flag}-token-file"
    if connection_problem(error) == CERTIFICATE:
        return f"for {role} alone: {flag}-ca, {flag}-cert, {flag}-key"
    return ""
