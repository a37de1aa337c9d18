"""Distinguishes Windows from the POSIX systems (Linux and macOS) that can run a node."""

import os
import signal

IS_POSIX = hasattr(os, "fork") and hasattr(signal, "SIGKILL")
"""False on Windows, which has no process groups, POSIX signals, `fcntl`, `resource` or `termios`."""
