"""Configures logging. Each event is one line on stderr, formatted for people on a terminal and as JSON otherwise.

Keys are redacted by the rule in kvstore/process/redaction.py. Values, tokens and secrets are never logged.

Stderr may be a pipe that nobody reads, or a file on a disk that is full or hangs. Logging therefore neither blocks nor
raises: a thread writes the lines, and those that cannot be written are counted and reported later.
"""

import atexit
import io
import logging
import os
import select
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any, TextIO, cast

import structlog
from structlog.typing import EventDict

from kvstore.process import redaction
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.line_queue import LineQueue
from kvstore.storage import io_errors

FLUSH_TIMEOUT_S = 1.0
"""How long an exiting process waits for its last log lines to be written."""
REPEATS_MAX = 20
REPEAT_PERIOD_S = 10.0
"""An error is logged at most REPEATS_MAX times in this period, because a bad disk fails every read of a page."""


def configure(config: NodeConfig) -> None:
    """Configure structlog for this process, and send the logs of libraries and all of `sys.stderr` the same way."""
    level = logging.getLevelNamesMapping()[config.log_level.upper()]
    shared: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.processors.ExceptionRenderer(lambda info: redaction.redact_traceback(info[1])),
    ]
    renderer = _renderer(config.log_format)

    def render_loss(lines: int) -> str:
        event: Any = {"event": "log lines were lost because stderr could not be written", "lines": lines}
        for processor in (*shared, renderer):
            event = processor(None, "warning", event)
        return f"{event}\n"

    redaction.configure_node(config.cluster_secret)
    sys.excepthook = lambda _kind, error, _frames: print(redaction.redact_traceback(error), file=sys.stderr)
    structlog.contextvars.bind_contextvars(node=config.name)
    sys.stderr = cast(TextIO, QueuedStderr(sys.stderr, render_loss))
    atexit.register(flush)
    repeats = _RepeatLimit()
    structlog.configure(
        processors=[repeats.filter_event, *shared, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.addFilter(repeats.filter_record)
    handler.addFilter(redaction.redact_record)
    foreign_chain: list[structlog.typing.Processor] = [structlog.stdlib.ExtraAdder(["more"]), *shared]
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(processor=renderer, foreign_pre_chain=foreign_chain))
    logging.basicConfig(handlers=[handler], level=max(level, logging.WARNING), force=True)


def flush() -> None:
    """Block until the queued log lines are written, for at most FLUSH_TIMEOUT_S."""
    if isinstance(sys.stderr, QueuedStderr):
        sys.stderr.queue.flush(FLUSH_TIMEOUT_S)


def lost_lines() -> int:
    """Return the number of log lines that this process could not write."""
    return sys.stderr.queue.dropped_lines + sys.stderr.failed_lines if isinstance(sys.stderr, QueuedStderr) else 0


@dataclass
class _Repeats:
    period_end_s: float = -inf
    logged: int = 0
    suppressed: int = 0


class _RepeatLimit:
    """Suppresses errors that repeat too often. The next line with the same message counts them in the field `more`."""

    def __init__(self) -> None:
        self._by_message: defaultdict[str, _Repeats] = defaultdict(_Repeats)
        """The messages are constants of the source code, which bounds their number."""

    def filter_event(self, _logger: object, _level: str, event: EventDict) -> EventDict:
        if "error" in event and not self._admit(event["event"], event):
            raise structlog.DropEvent
        return event

    def filter_record(self, record: logging.LogRecord) -> bool:
        return record.name != io_errors.log.name or self._admit(record.msg, vars(record))

    def _admit(self, message: str, fields: EventDict) -> bool:
        repeats = self._by_message[message]
        if (now_s := time.monotonic()) >= repeats.period_end_s:
            if repeats.suppressed:
                fields["more"] = repeats.suppressed
            repeats = self._by_message[message] = _Repeats(now_s + REPEAT_PERIOD_S)
        if repeats.logged >= REPEATS_MAX:
            repeats.suppressed += 1
            return False
        repeats.logged += 1
        return True


class QueuedStderr(io.TextIOBase):
    """A replacement for `sys.stderr` whose `write` and `flush` return at once.

    Its thread writes to the file descriptor, because Python cannot exit while a thread is blocked in a buffered stream.
    """

    def __init__(self, stderr: TextIO, render_loss: Callable[[int], str]) -> None:
        """`render_loss` returns the log line that reports a number of lost lines."""
        self._file = stderr.fileno()
        self._encoding = stderr.encoding
        self._render_loss = render_loss
        self._unreported_lines = 0
        self._has_partial_line = False
        self.failed_lines = 0
        """The number of lines that were lost to I/O errors."""
        self.queue = LineQueue("write the log", self._write_lines)

    def write(self, text: str) -> int:
        self.queue.put(text.encode(self._encoding, "backslashreplace"))
        return len(text)

    def fileno(self) -> int:
        return self._file

    def _write_lines(self, lines: bytes, dropped_after: int) -> None:
        self._report_loss()
        failed = self._write_all(lines).count(b"\n")
        self.failed_lines += failed
        self._unreported_lines += failed + dropped_after
        self._report_loss()

    def _report_loss(self) -> None:
        if self._unreported_lines:
            report = b"\n" * self._has_partial_line + self._render_loss(self._unreported_lines).encode()
            if not self._write_all(report):
                self._unreported_lines = 0

    def _write_all(self, data: bytes) -> bytes:
        """Write to stderr, and return the part that an error has left unwritten."""
        with suppress(OSError):
            while data:
                try:
                    count = os.write(self._file, data)
                except BlockingIOError:  # Another process that shares the pipe has made it non-blocking.
                    select.select([], [self._file], [])
                else:
                    self._has_partial_line = data[count - 1 : count] != b"\n"
                    data = data[count:]
        return data


def _renderer(log_format: str) -> structlog.typing.Processor:
    if log_format == "console" or (log_format == "auto" and sys.stderr.isatty()):
        plain = structlog.dev.plain_traceback  # The default formatter warns of tracebacks that are text already.
        return structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), exception_formatter=plain)
    return structlog.processors.JSONRenderer()
