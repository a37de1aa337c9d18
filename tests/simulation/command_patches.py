"""Deliberate bugs in the code for commands."""

from collections import deque


class LastInFirstOut(deque):
    popleft = deque.pop
