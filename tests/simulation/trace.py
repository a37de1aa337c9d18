"""The trace of a run: a hash of all events, which two runs of a seed must share, and the most recent log lines."""

from collections import deque
from hashlib import blake2b
from struct import Struct

_pack_frame_header = Struct("<dBB").pack
LINES_KEPT = 400


class Trace:
    """Records the events of a run in order."""

    def __init__(self, *, verbose: bool = False) -> None:
        """Start an empty trace. With `verbose`, each line is printed as it is recorded."""
        self._hash = blake2b(digest_size=16)
        self._verbose = verbose
        self.events = 0
        self.lines: deque[str] = deque(maxlen=LINES_KEPT)

    def frame(self, now_s: float, source: int, target: int, frame: bytes) -> None:
        """Record the delivery of a frame."""
        self.events += 1
        self._hash.update(_pack_frame_header(now_s, source, target))
        self._hash.update(frame)

    def note(self, now_s: float, text: str) -> None:
        """Record any other event, such as a crash or a response to a client."""
        self.events += 1
        self._hash.update(f"{now_s!r} {text}".encode())
        line = f"{now_s:9.4f}  {text}"
        self.lines.append(line)
        if self._verbose:
            print(line)

    @property
    def digest(self) -> str:
        """The hash of all events so far."""
        return self._hash.hexdigest()
