"""Follows a change of members to its end. The cluster carries it out by itself: this only looks on."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from kvstore.api.paths import PROGRESS
from kvstore.cli.commands.cluster.render import how_far, is_under_way
from kvstore.cli.commands.cluster.requests import Members
from kvstore.cli.common import signals
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.progress import ProgressDisplay as Bar
from kvstore.cluster.rebalancing.outcomes import Progress
from kvstore.errors import KvstoreError, NotAllowed

LOOK_EVERY_S = 0.3
LOOK_TIMEOUT_S = 6.0
SILENCE_S_MAX = 120.0
"""How long nobody may know of the change: time enough to start all nodes again."""
SPREAD_S_MAX = 3.0
"""How long its end may take to reach all who answer, so that what is asked next finds it at each of them."""
HELD_UP_S = 1.0
"""What is waited for no longer than this is the usual course of things."""
PICK_UP = "`kvstore cluster progress` picks it up"


async def follow(members: Members, number: int) -> Progress:
    """How the change of that number ended. Raises CommandFailed where that can't be learnt."""
    signals.set_change_status(
        f"the change goes on by itself: {PICK_UP}, and `kvstore cluster abort` turns it back while it can"
    )
    with Bar() as bar:
        end = await _watch(members, number, bar)
    signals.set_change_status(f"the change is {end.state}")
    with suppress(TimeoutError):
        async with asyncio.timeout(SPREAD_S_MAX):
            while not await members.have_reached(end.epoch):  # noqa: ASYNC110 - other processes set no event
                await asyncio.sleep(LOOK_EVERY_S)
    return end


async def _watch(members: Members, number: int, bar: Bar) -> Progress:
    epoch = number
    heard_s = time.monotonic()
    hindrances = _Hindrances(bar)
    shown = Progress("none", 0)
    while True:
        now = await _news(members, epoch)
        if isinstance(now, str):
            if time.monotonic() - heard_s > SILENCE_S_MAX:
                told = f"for {SILENCE_S_MAX:g} s no node has said how far the change is ({now})"
                raise CommandFailed(f"{told}. It goes on once they are back, and {PICK_UP}", ExitCode.UNKNOWN)
            hindrances.tell(("a node that says how far the change is",))
        elif now.change != number:
            told = "the change has ended, and another was committed before a node said how"
            raise CommandFailed(f"{told}: `kvstore status` shows the members", ExitCode.UNKNOWN)
        else:
            epoch = now.epoch
            heard_s = time.monotonic()
            if not now.waits_for or (now.epoch, now.share_done) >= (shown.epoch, shown.share_done):
                shown = now  # else a node is away, and what it has copied is on its disk, though nobody counts it
            bar.show(how_far(shown), 1.0 if now.state == "done" else min(shown.share_done, 0.99), 1.0)
            if not is_under_way(now):
                return now
            hindrances.tell(now.waits_for)
        await asyncio.sleep(LOOK_EVERY_S)


async def _news(members: Members, epoch: int) -> Progress | str:
    """The word of a node that knows that epoch at least, or why there is none."""
    try:
        now = await members.get(PROGRESS, Progress, LOOK_TIMEOUT_S)
    except NotAllowed as error:
        told = f"{error.detail} The change goes on by itself; with a token that may, {PICK_UP}"
        raise CommandFailed(told, ExitCode.NOT_ALLOWED) from error
    except (KvstoreError, CommandFailed) as error:
        return str(error)
    return now if now.epoch >= epoch else "those that answer are behind"


class _Hindrances:
    """Says what holds the change up, once each time that it does."""

    def __init__(self, bar: Bar) -> None:
        self._bar = bar
        self._told: tuple[str, ...] = ()
        self._since_s = time.monotonic()

    def tell(self, reasons: tuple[str, ...]) -> None:
        news = [reason for reason in reasons if reason not in self._told]
        if news and time.monotonic() - self._since_s < HELD_UP_S:
            return
        self._told, self._since_s = reasons, time.monotonic()
        for reason in news:
            self._bar.say(f"waits for: {reason}")
