"""Identifies the current boot of the host, and with it the monotonic clock that this process reads.

All processes of a host share one monotonic clock until the next boot, unless they run in different time namespaces. A
timestamp that one process has stored is therefore meaningful only to processes with the same clock id.
"""

import os
import secrets
import sys
from pathlib import Path

_TIME_NAMESPACE = Path("/proc/self/ns/time")


def monotonic_clock_id() -> str:
    """Return an id for this process's monotonic clock, made of the boot id and the time namespace.

    On a system without a boot id, return a random id, so that timestamps are never shared with another process.
    """
    try:
        boot = boot_id()
    except OSError:
        return secrets.token_hex(8)
    try:
        namespace = os.readlink(_TIME_NAMESPACE)
    except OSError:  # macOS and Linux before 5.6 have no time namespaces
        namespace = ""
    return f"{boot} {namespace}"


def boot_id() -> str:
    """Return the operating system's id for the current boot. Raise OSError on a system without one, such as Windows."""
    if sys.platform == "darwin":
        return _macos_boot_id()
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def _macos_boot_id() -> str:
    import ctypes  # noqa: PLC0415 - only macOS needs it

    text = ctypes.create_string_buffer(64)
    size = ctypes.c_size_t(len(text))
    sysctlbyname = getattr(ctypes.CDLL(None), "sysctlbyname", None)
    arguments = b"kern.bootsessionuuid", text, ctypes.byref(size), None, ctypes.c_size_t(0)
    if sysctlbyname is None or sysctlbyname(*arguments) or not text.value:
        raise OSError("Cannot read the sysctl kern.bootsessionuuid")
    return text.value.decode()
