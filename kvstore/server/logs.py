"""Configures logging. Each event is one line on stderr, formatted for people on a terminal and as JSON otherwise.

Keys are escaped before they are logged, so that a key cannot forge a log line. Values, tokens and secrets are never
logged.
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress

import structlog

from kvstore.server.config.node_config import NodeConfig


def configure(config: NodeConfig) -> None:
    """Configure structlog for this process, and send the logs of third-party libraries to the same output."""
    level = logging.getLevelNamesMapping()[config.log_level.upper()]
    shared: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.processors.format_exc_info,
    ]
    renderer = _renderer(config.log_format)
    structlog.configure(
        processors=[*shared, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.PrintLoggerFactory(LossyStderr()),  # type: ignore[arg-type]  # It needs only write and flush.
        cache_logger_on_first_use=True,
    )
    structlog.contextvars.bind_contextvars(node=config.name)
    handler = logging.StreamHandler(LossyStderr())
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(processor=renderer, foreign_pre_chain=shared))
    logging.basicConfig(handlers=[handler], level=max(level, logging.WARNING), force=True)


class LossyStderr:
    """A stream that writes log lines to stderr and drops any line that cannot be written.

    Stderr may be a file on the disk that is full or failing, or a pipe whose reader has exited. A logging error must
    not interrupt the code that logs. For example, a node whose commit has failed must still reach its exit call.
    """

    def write(self, text: str) -> int:
        """Write text to stderr, ignoring I/O errors."""
        with suppress(OSError):
            sys.stderr.write(text)
        return len(text)

    def flush(self) -> None:
        """Flush stderr, ignoring I/O errors."""
        with suppress(OSError):
            sys.stderr.flush()


def _renderer(log_format: str) -> structlog.typing.Processor:
    if log_format == "console" or (log_format == "auto" and sys.stderr.isatty()):
        # The default traceback formatter prints local variables, which may contain secrets.
        plain = structlog.dev.plain_traceback
        return structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), exception_formatter=plain)
    return structlog.processors.JSONRenderer()
