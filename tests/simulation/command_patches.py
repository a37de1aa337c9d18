"""Deliberate bugs in the code for commands."""

from collections import deque


class LastInFirstOut(deque):
    popleft = deque.pop


async def replay_without_copies(self, command, weak_versions):
    return tuple(member.name for member in self._node.services.topology().members)
