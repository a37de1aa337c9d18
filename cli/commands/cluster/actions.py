"""The implementation of the `kvstore cluster` subcommands."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from kvstore.api.paths import ABORT, CLUSTER, COMMIT, PLAN, PROGRESS, RECOVER
from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.commands.cluster.candidates import wait_for_candidates
from kvstore.cli.commands.cluster.render import show_loss, show_plan, show_progress, show_staged
from kvstore.cli.commands.cluster.requests import MembershipClient
from kvstore.cli.commands.cluster.wait import wait_for_change
from kvstore.cli.common import signals
from kvstore.cli.common.admin.membership_progress import is_in_progress
from kvstore.cli.common.errors import CommandFailed, ExitCode, exit_code_of
from kvstore.cli.common.terminal.output import note
from kvstore.cluster.rebalancing.outcomes import ChangePlan, ChangeProgress, DataLoss, describe_running_members
from kvstore.errors import ConditionFailed, KvstoreError, NotAllowed, OutcomeUnknown
from kvstore.tools.errors import describe_error, without_outcome

UNKNOWN_OUTCOME_TIMEOUT_S = 60.0
"""How long a request with an unknown outcome is retried before the command gives up."""
RETRY_INTERVAL_S = 0.5
"""The pause between two retries of a request with an unknown outcome."""


class ClusterActions:
    """Runs the `kvstore cluster` subcommands.

    Each public method sends its requests and prints the result. Each can raise KvstoreError or CommandFailed.
    """

    def __init__(self, nodes: Nodes, output: str | None) -> None:
        self._client = MembershipClient(nodes)
        self._output = output

    async def stage(self, step: str, **fields: object) -> None:
        """Add one action, such as "leave", to the membership change that is being prepared."""
        show_staged(await self._stage(step, **fields), self._output)

    async def join(self, names: Sequence[str], wait_s: float) -> None:
        """Wait until all the named nodes have asked to join, and then stage a step for each."""
        members = await wait_for_candidates(self._client, names, wait_s)
        # The cluster refuses the name of a member, and must do so before any other step is staged.
        first, *others = sorted(dict.fromkeys(names), key=lambda name: name not in members)
        plan = await self._stage("join", name=first)
        for name in others:
            try:
                plan = await self._stage("join", name=name)
            except KvstoreError as error:
                cause = without_outcome(describe_error(error))
                message = f"{cause}. The command stopped at `join {name}`, after staging: {', '.join(plan.steps)}."
                raise CommandFailed(f"{message} It is safe to repeat.", exit_code_of(error)) from error
        show_staged(plan, self._output)

    async def _stage(self, step: str, **fields: object) -> ChangePlan:
        staging = _retry_until_known(lambda: self._client.post(f"{CLUSTER}/{step}", ChangePlan, **fields))
        return await signals.track_change("staging the step", staging)

    async def plan(self) -> None:
        """Show what the prepared membership change would do, or the progress of a membership change that is running."""
        current = await self._fetch_plan_or_progress()
        if isinstance(current, ChangePlan):
            show_plan(current, self._output)
        else:
            show_progress(current, self._output)

    async def commit(self, plan_id: str | None) -> None:
        """Start the prepared membership change, unless one is already running, and wait until it ends."""
        current = await self._fetch_plan_or_progress()
        if isinstance(current, ChangeProgress):
            await self._resume_waiting(current)
            return
        try:
            await self._commit(current, plan_id)
        except ConditionFailed:
            # The same steps produce a different plan if a leaving member has just become reachable or unreachable.
            latest = None if plan_id else await self._fetch_plan_or_progress()
            if (
                not isinstance(latest, ChangePlan)
                or (latest.epoch, latest.steps) != (current.epoch, current.steps)
                or latest.id == current.id
            ):
                raise
            note("The set of reachable members has just changed, so the plan was recomputed.")
            await self._commit(latest, None)
        note(f"Committed: {', '.join(current.steps)}")
        await self._wait_and_report(current.epoch + 1)

    async def progress(self, *, wait: bool) -> None:
        """Show the running membership change, or the last one if none is running. With `wait`, wait for its end."""
        progress = await self._fetch_progress()
        if wait and is_in_progress(progress):
            await self._resume_waiting(progress)
        else:
            show_progress(progress, self._output)

    async def abort(self) -> None:
        """Discard a prepared membership change, or roll back a running one and wait for the rollback to end."""
        before = await self._fetch_progress()
        abort = _retry_until_known(lambda: self._client.post(ABORT, ChangeProgress))
        after = await signals.track_change("the abort", abort)
        was_in_progress = is_in_progress(before) or is_in_progress(after)
        if is_in_progress(after):
            after = await wait_for_change(self._client, after.change)
        if not was_in_progress:
            note("Any staged steps were discarded. No membership change was in progress, so nothing was rolled back.")
        show_progress(after, self._output)
        if was_in_progress and after.state == "done":
            raise CommandFailed(
                "Too late to abort: the membership change had reached its last step and is now done. "
                "To undo it, stage and commit the opposite steps.",
                ExitCode.CONDITION_FAILED,
            )

    async def recover(self, *, accept_data_loss: bool, loss_id: str | None, keep_tokens: bool) -> None:
        """Show which data would be lost by recovering a cluster that has permanently lost its majority.

        If the user has accepted that loss, start the recovery and wait for it to end.
        """
        loss = await self._client.post(RECOVER, DataLoss, keep_tokens=keep_tokens)
        if running := await self._client.find_running(loss.forgotten):
            raise CommandFailed(describe_running_members(running), ExitCode.CONDITION_FAILED)
        if not accept_data_loss:
            show_loss(loss, self._output)
            alternative = f"restart {', '.join(loss.forgotten)}" if loss.forgotten else "restore the data directories"
            raise CommandFailed(
                f"Confirmation required. Nothing was changed. If you can {alternative}, do that instead, and no data "
                f"is lost. Otherwise run: kvstore cluster recover --accept-data-loss --loss {loss.id}"
                f"{' --keep-tokens' if keep_tokens else ''}",
                ExitCode.USAGE,
            )
        recovery = self._client.post(
            RECOVER, DataLoss, accept_data_loss=True, loss_id=loss_id or loss.id, keep_tokens=keep_tokens
        )
        show_loss(await signals.track_change("the recovery", recovery), self._output)
        await wait_for_change(self._client, (await self._fetch_progress()).change, is_forced=True)

    async def _fetch_progress(self) -> ChangeProgress:
        return await self._client.get(PROGRESS, ChangeProgress)

    async def _fetch_plan_or_progress(self) -> ChangePlan | ChangeProgress:
        """Return the progress of the running membership change, or the plan for the prepared one if none is running."""
        # The progress is fetched first, because a node can report it without a majority. A plan needs a majority.
        if is_in_progress(before := await self._fetch_progress()):
            return before
        try:
            return await self._client.get(PLAN, ChangePlan)
        except ConditionFailed:
            if (after := await self._fetch_progress()).change > before.change:
                return after
            raise

    async def _commit(self, plan: ChangePlan, plan_id: str | None) -> None:
        for warning in plan.warnings:
            note(f"Warning: {warning}")
        commit = _retry_until_known(lambda: self._send_commit(plan, plan_id or plan.id))
        await signals.track_change("the commit", commit)

    async def _send_commit(self, plan: ChangePlan, plan_id: str) -> None:
        """Send the request that starts a planned membership change.

        A retry is safe, because a plan's id is valid only for the version of the membership that the plan was made for.
        An error is ignored if an earlier attempt or another operator has already started the same plan.
        """
        try:
            await self._client.post(COMMIT, ChangePlan, plan_id=plan_id)
        except KvstoreError:
            with suppress(KvstoreError):
                progress = await self._fetch_progress()
                if (progress.change, progress.steps, plan_id) == (plan.epoch + 1, plan.steps, plan.id):
                    return
            raise

    async def _resume_waiting(self, progress: ChangeProgress) -> None:
        """Wait for a membership change that was started before this command ran."""
        note(f"In progress: {', '.join(progress.steps)}")
        await self._wait_and_report(progress.change)

    async def _wait_and_report(self, change_number: int) -> None:
        """Wait until a membership change ends, and print its result. Raises CommandFailed if it was aborted."""
        result = await wait_for_change(self._client, change_number)
        show_progress(result, self._output)
        if result.state == "aborted":
            raise CommandFailed(
                "The membership change was aborted. The cluster has the same members as before, and no data was lost.",
                ExitCode.CONDITION_FAILED,
            )


async def _retry_until_known[T](send: Callable[[], Awaitable[T]]) -> T:
    """Send an idempotent membership request, and retry it for as long as its outcome is unknown.

    After an unknown outcome, only a success or a rejection by the members (ConditionFailed) shows what happened. Any
    other error says nothing about the first attempt.
    """
    try:
        return await send()
    except OutcomeUnknown:
        note("The outcome of the request is unknown; retrying.")
    deadline_s = time.monotonic() + UNKNOWN_OUTCOME_TIMEOUT_S
    while True:
        await asyncio.sleep(RETRY_INTERVAL_S)
        try:
            return await send()
        except ConditionFailed:
            raise
        except NotAllowed as error:
            raise OutcomeUnknown(
                f"Outcome unknown: the request may take effect, now or later. Its retry was rejected: {error}"
            ) from error
        except KvstoreError as error:
            if time.monotonic() > deadline_s:
                raise OutcomeUnknown(
                    f"Outcome unknown: too few members responded for {UNKNOWN_OUTCOME_TIMEOUT_S:g} s. The request may "
                    "take effect, now or later. When the members are back, `kvstore cluster plan` shows what is staged "
                    "or in progress."
                ) from error
