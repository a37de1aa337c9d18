"""Asks many members at once, and waits for slow ones only a little longer than it must."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress

from kvstore.cluster.link.transport import Transport
from kvstore.cluster.protocol.messages import PeerResult, Request

Answers = dict[int, PeerResult]


class Refusal(Exception):
    """A snapshot or a restore can't go on; says why."""


class TooFew(Refusal):
    """Members are missing; they may return."""


async def ask_all(
    transport: Transport,
    requests: Mapping[int, Request],
    suffice: Callable[[Answers], bool],
    timeout_s: float,
    stragglers_s: float,
) -> Answers:
    """By slot, the answers that have come in time. stragglers_s: how much of it is left once they suffice."""
    coming: asyncio.Queue[tuple[int, PeerResult]] = asyncio.Queue()
    for node_id, request in requests.items():
        transport.send(node_id, request, lambda node_id, answer: coming.put_nowait((node_id, answer)))
    answers: Answers = {}
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + timeout_s
    with suppress(TimeoutError):
        while len(answers) < len(requests):
            if suffice(answers):
                deadline_s = min(deadline_s, now_s() + stragglers_s)
            async with asyncio.timeout_at(deadline_s):
                answers.update([await coming.get()])
    return answers
