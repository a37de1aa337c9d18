"""Reads the identifier that the operating system gives to the current boot."""

from __future__ import annotations

import sys
from pathlib import Path


def boot_id() -> str:
    """Return the identifier. Raise OSError on a system that has none, such as Windows."""
    if sys.platform == "darwin":
        return _macos_boot_id()
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def _macos_boot_id() -> str:
    import ctypes  # noqa: PLC0415 - only macOS needs it

    text = ctypes.create_string_buffer(64)
    size = ctypes.c_size_t(len(text))
    sysctlbyname = getattr(ctypes.CDLL(None), "sysctlbyname", None)
    failed = sysctlbyname is None or sysctlbyname(
        b"kern.bootsessionuuid", text, ctypes.byref(size), None, ctypes.c_size_t(0)
    )
    if failed or not text.value:
        raise OSError("kern.bootsessionuuid cannot be read")
    return text.value.decode()
