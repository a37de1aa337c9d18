"""Waits for a membership change to end, and shows its progress.

The cluster carries out the change on its own. This module only polls, so interrupting it does not affect the change.
"""

import asyncio
import re
import time
from contextlib import suppress

from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.api.paths import PROGRESS
from kvstore.cli.commands.cluster.requests import MembershipClient
from kvstore.cli.common import signals
from kvstore.cli.common.admin.membership_progress import describe_phase, is_in_progress
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cluster.rebalancing.outcomes import ChangeProgress
from kvstore.errors import KvstoreError, NotAllowed

POLL_INTERVAL_S = 0.3
POLL_TIMEOUT_S = 6.0
NO_PROGRESS_TIMEOUT_S = 120.0
"""The command stops waiting for a membership change if no node reports its progress for this long.

That is enough time to restart all nodes.
"""
STALL_TIMEOUT_S = 30.0
"""The command stops waiting for a forced recovery that does not advance for this long.

By then, the nodes have retried their requests and named any member that is down.
"""
PROPAGATION_TIMEOUT_S = 3.0
"""How long to wait for all reachable members to learn that a membership change has ended.

Without this wait, the user's next command could still see the old state.
"""
BLOCKER_DELAY_S = 1.0
"""How long a membership change must be blocked before the reason is printed. Shorter waits are normal."""
RESUME_ADVICE = "run `kvstore cluster progress` to follow it"
_COUNT = re.compile(r" [0-9]+(?= )")


async def wait_for_change(client: MembershipClient, change_number: int, *, is_forced: bool = False) -> ChangeProgress:
    """Wait until a membership change ends, and return its final state.

    Raises CommandFailed if no node reports how the change ended, or if a forced recovery stalls.
    """
    abort = "" if is_forced else ", or `kvstore cluster abort` to roll it back while that is still possible"
    signals.state.change_status = f"the membership change continues in the background; {RESUME_ADVICE}{abort}"
    with ProgressDisplay() as display:
        result = await _poll_until_ended(client, change_number, display, is_forced)
    signals.state.change_status = f"the membership change is {result.state}"
    with suppress(TimeoutError):
        async with asyncio.timeout(PROPAGATION_TIMEOUT_S):
            while not await client.all_have_reached(result.epoch):  # noqa: ASYNC110 - this polls other processes
                await asyncio.sleep(POLL_INTERVAL_S)
    return result


async def _poll_until_ended(
    client: MembershipClient, change_number: int, display: ProgressDisplay, is_forced: bool
) -> ChangeProgress:
    epoch = change_number
    last_report_s = time.monotonic()
    blockers = _BlockerPrinter(display)
    shown = ChangeProgress("none", 0)
    stall = _StallDetector()
    while True:
        progress = await _fetch_progress(client, epoch)
        if progress is None:
            last_report_s = time.monotonic()
            blockers.update(("the rate limit of the access token, to read the progress of the change",))
        elif isinstance(progress, str):
            if time.monotonic() - last_report_s > NO_PROGRESS_TIMEOUT_S:
                raise CommandFailed(
                    f"Timeout: no node has reported the progress of the membership change for "
                    f"{NO_PROGRESS_TIMEOUT_S:g} s ({progress}). The change continues when the nodes are back; "
                    f"{RESUME_ADVICE}.",
                    ExitCode.UNKNOWN,
                )
            blockers.update(("a node that can report the progress of the change",))
        elif progress.change != change_number:
            raise CommandFailed(
                "Outcome unknown: the membership change has ended, but another change was committed before a node "
                "reported the result. Run `kvstore status` to see the current members.",
                ExitCode.UNKNOWN,
            )
        else:
            epoch = progress.epoch
            last_report_s = time.monotonic()
            # While a node is unreachable, the data that it has copied is not counted, although it is still on the
            # node's disk. The display does not move backwards in that case.
            if not progress.waits_for or (progress.epoch, progress.share_done) >= (shown.epoch, shown.share_done):
                shown = progress
            display.show(describe_phase(shown), 1.0 if progress.state == "done" else min(shown.share_done, 0.99), 1.0)
            if not is_in_progress(progress):
                return progress
            blockers.update(progress.waits_for)
        if is_forced:
            stall.check(progress)
        await asyncio.sleep(POLL_INTERVAL_S)


async def _fetch_progress(client: MembershipClient, min_epoch: int) -> ChangeProgress | str | None:
    """Return the progress of a membership change, or a text that explains why the progress is unavailable.

    A report from a node whose membership version is older than `min_epoch` does not count. The result is None if a
    rate limit rejected the request.
    """
    try:
        progress = await client.get(PROGRESS, ChangeProgress, POLL_TIMEOUT_S)
    except NotAllowed as error:
        raise CommandFailed(
            f"{error.detail} The membership change continues in the background; with a valid token, {RESUME_ADVICE}.",
            ExitCode.NOT_ALLOWED,
        ) from error
    except (KvstoreError, CommandFailed) as error:
        return None if is_rate_limited(error) else str(error)
    return progress if progress.epoch >= min_epoch else "the reachable nodes are at an older epoch"


class _StallDetector:
    """Ends the wait for a forced recovery whose reports only repeat earlier ones."""

    def __init__(self) -> None:
        self._seen: set[tuple[object, ...]] = set()
        self._advanced_s = time.monotonic()

    def check(self, progress: ChangeProgress | str | None) -> None:
        """Take a result of `_fetch_progress()`, and raise CommandFailed if the recovery has stalled."""
        if isinstance(progress, ChangeProgress):
            counts = _COUNT.findall(" ".join(progress.waits_for))  # such as the keys that a member has recovered
            position = (progress.epoch, progress.share_done, progress.keys_copied, *counts)
            if position not in self._seen:
                self._seen.add(position)
                self._advanced_s = time.monotonic()
        if progress is not None and time.monotonic() - self._advanced_s > STALL_TIMEOUT_S:
            cause = progress if isinstance(progress, str) else "; ".join(progress.waits_for) or describe_phase(progress)
            raise CommandFailed(
                f"Timeout: the recovery has not advanced for {STALL_TIMEOUT_S:g} s ({cause}). It continues in the "
                f"background when it can; {RESUME_ADVICE}. Start any member that is down, or run "
                "`kvstore cluster recover` again to continue without it.",
                ExitCode.UNKNOWN,
            )


class _BlockerPrinter:
    """Prints why a membership change is blocked, without repeating a reason while it still applies."""

    def __init__(self, display: ProgressDisplay) -> None:
        self._display = display
        self._printed: set[str] = set()
        self._first_seen_s: dict[str, float] = {}

    def update(self, reasons: tuple[str, ...]) -> None:
        """Print each reason that has been in every report for BLOCKER_DELAY_S, however slowly the reports arrive.

        A reason stays the same reason when a count in it changes, such as the number of pending writes.
        """
        now_s = time.monotonic()
        by_kind = {_COUNT.sub("", reason): reason for reason in reasons}
        self._first_seen_s = {kind: self._first_seen_s.get(kind, now_s) for kind in by_kind}
        self._printed.intersection_update(by_kind)
        for kind, first_seen_s in self._first_seen_s.items():
            if kind not in self._printed and now_s - first_seen_s >= BLOCKER_DELAY_S:
                self._printed.add(kind)
                self._display.print_line(f"Waiting for: {by_kind[kind]}")
