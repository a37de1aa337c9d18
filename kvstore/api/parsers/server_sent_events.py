"""Parses the server-sent events that a node streams to a watch or to the observer of an election."""

EventFields = dict[bytes, bytes]
"""The fields of one event by name, such as `id` and `data`. A comment has the empty name."""


class EventParser:
    """Parses one response. It expects a node's format, in which each field is one line `NAME: VALUE`."""

    def __init__(self) -> None:
        self._pending = bytearray()

    def feed(self, data: bytes) -> list[EventFields]:
        """Take the next bytes of the response, and return the events that they complete."""
        self._pending += data
        if (end := self._pending.rfind(b"\n\n", -len(data) - 1)) < 0:
            return []
        blocks = bytes(self._pending[:end]).split(b"\n\n")
        del self._pending[: end + 2]
        return [dict(line.partition(b": ")[::2] for line in block.split(b"\n")) for block in blocks]
