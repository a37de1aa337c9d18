"""What the commands of `kvstore cluster` do: each asks, shows, and returns its exit code."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from kvstore.api.paths import ABORT, CLUSTER, COMMIT, PLAN, PROGRESS, RECOVER
from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.commands.cluster.render import is_under_way, show_loss, show_plan, show_progress, show_staged
from kvstore.cli.commands.cluster.requests import Members
from kvstore.cli.commands.cluster.wait import follow
from kvstore.cli.common import signals
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.output import note
from kvstore.cluster.rebalancing.outcomes import Loss, Plan, Progress
from kvstore.errors import ConditionFailed, KvstoreError, NotAllowed, OutcomeUnknown

SETTLE_S = 60.0
"""How long an unknown outcome is asked after."""
AGAIN_S = 0.5

T = TypeVar("T")


class Operator:
    """Changes the members on a person's behalf. All methods raise KvstoreError and CommandFailed."""

    def __init__(self, nodes: Nodes, output: str | None) -> None:
        self._members = Members(nodes)
        self._output = output

    async def stage(self, step: str, **fields: object) -> ExitCode:
        """One more step."""
        staging = _settled(lambda: self._members.post(f"{CLUSTER}/{step}", Plan, **fields))
        show_staged(await signals.track_change("staging", staging), self._output)
        return ExitCode.DONE

    async def plan(self) -> ExitCode:
        """What is staged, or the change that is under way."""
        found = await self._plan_or_change()
        if isinstance(found, Plan):
            show_plan(found, self._output)
        else:
            show_progress(found, self._output)
        return ExitCode.DONE

    async def commit(self, plan_id: str | None) -> ExitCode:
        """Begins what is staged, unless a change is under way, and waits for the end."""
        found = await self._plan_or_change()
        if isinstance(found, Progress):
            return await self._pick_up(found)
        try:
            await self._commit(found, plan_id)
        except ConditionFailed:
            # The same steps make another plan once a member that leaves has come back, or has fallen silent.
            now = None if plan_id else await self._plan_or_change()
            if not isinstance(now, Plan) or (now.epoch, now.steps) != (found.epoch, found.steps) or now.id == found.id:
                raise
            note("the members that answer are others than a moment ago; the plan is made anew")
            await self._commit(now, None)
        note(f"committed: {', '.join(found.steps)}")
        return await self._see_through(found.epoch + 1)

    async def progress(self, *, waits: bool) -> ExitCode:
        """Shows the change that is under way, or the last one."""
        now = await self._progress()
        if waits and is_under_way(now):
            return await self._pick_up(now)
        show_progress(now, self._output)
        return ExitCode.DONE

    async def abort(self) -> ExitCode:
        """Drops what is staged, or turns the change back and waits until it is."""
        before = await self._progress()
        now = await signals.track_change("the abort", _settled(lambda: self._members.post(ABORT, Progress)))
        was_under_way = is_under_way(before) or is_under_way(now)
        if is_under_way(now):
            now = await follow(self._members, now.change)
        if not was_under_way:
            note("nothing is staged any more; no change was under way, so none was turned back")
        show_progress(now, self._output)
        if was_under_way and now.state == "done":
            told = "the change had taken its last step, and is done: stage the opposite to go back"
            raise CommandFailed(told, ExitCode.CONDITION_FAILED)
        return ExitCode.DONE

    async def recover(self, *, accepts: bool, loss_id: str | None) -> ExitCode:
        """Says what would be forgotten; where that is accepted, forgets it and waits until the rest is whole."""
        loss = await self._members.post(RECOVER, Loss)
        if not accepts:
            show_loss(loss, self._output)
            way_back = f"{', '.join(loss.forgotten)} can be started again"
            raise CommandFailed(
                f"nothing was changed. If {way_back if loss.forgotten else 'the lost folders can be put back'}, do "
                f"that: nothing is lost. If not: kvstore cluster recover --accept-data-loss --loss {loss.id}",
                ExitCode.USAGE,
            )
        recovery = self._members.post(RECOVER, Loss, accept_data_loss=True, loss_id=loss_id or loss.id)
        show_loss(await signals.track_change("the recovery", recovery), self._output)
        await follow(self._members, (await self._progress()).change)
        return ExitCode.DONE

    async def _progress(self) -> Progress:
        return await self._members.get(PROGRESS, Progress)

    async def _plan_or_change(self) -> Plan | Progress:
        if is_under_way(before := await self._progress()):  # which needs no majority, as a plan does
            return before
        try:
            return await self._members.get(PLAN, Plan)
        except ConditionFailed:
            if (now := await self._progress()).change > before.change:
                return now
            raise

    async def _commit(self, plan: Plan, plan_id: str | None) -> None:
        for warning in plan.warnings:
            note(f"warning: {warning}")
        await signals.track_change("the commit", _settled(lambda: self._begin(plan, plan_id or plan.id)))

    async def _begin(self, plan: Plan, plan_id: str) -> None:
        """May be repeated: the id is of one epoch. Where an earlier try or another person has begun it, all is well."""
        try:
            await self._members.post(COMMIT, Plan, plan_id=plan_id)
        except KvstoreError:
            with suppress(KvstoreError):
                now = await self._progress()
                if (now.change, now.steps, plan_id) == (plan.epoch + 1, plan.steps, plan.id):
                    return
            raise

    async def _pick_up(self, now: Progress) -> ExitCode:
        note(f"under way: {', '.join(now.steps)}")
        return await self._see_through(now.change)

    async def _see_through(self, number: int) -> ExitCode:
        end = await follow(self._members, number)
        show_progress(end, self._output)
        if end.state == "aborted":
            told = "the change was aborted: the members are as they were before it, and no data is lost"
            raise CommandFailed(told, ExitCode.CONDITION_FAILED)
        return ExitCode.DONE


async def _settled(ask: Callable[[], Awaitable[T]]) -> T:
    """The answer to what may be repeated. After an unknown outcome only a yes or a no of the members is one."""
    try:
        return await ask()
    except OutcomeUnknown:
        note("the outcome is not known yet; asking again")
    end_s = time.monotonic() + SETTLE_S
    while True:
        await asyncio.sleep(AGAIN_S)
        try:
            return await ask()
        except ConditionFailed:
            raise
        except NotAllowed as error:
            raise OutcomeUnknown(f"It may take effect, now or later; asked again, a node said: {error}") from error
        except KvstoreError as error:
            if time.monotonic() > end_s:
                raise OutcomeUnknown(
                    f"Too few members have answered for {SETTLE_S:g} s, so it may take effect, now or later. Once they "
                    "are back, `kvstore cluster plan` shows what is staged or under way."
                ) from error
