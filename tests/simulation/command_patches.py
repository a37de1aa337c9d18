"""Deliberate bugs in the code for commands."""

from collections import deque


class LastInFirstOut(deque):
    popleft = deque.pop


async def replay_without_copies(self, pending, replayed):
    return replayed
