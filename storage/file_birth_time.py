"""Reads the birth time of a file, which a node uses to detect that its database has been copied or restored.

Tools such as cp and tar cannot set the time at which the file system created a file. A reboot, a remount or a change of
owner does not alter that time. A database that stores its own birth time can therefore tell whether it is the original
file. This does not detect a copy of a whole disk, or a file that was overwritten in place.
"""

import ctypes
import os
import struct
import sys
from pathlib import Path

# Constants and the layout of `struct statx`, from linux/stat.h and linux/fcntl.h.
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_MASK_OFFSET = 0
_BTIME_OFFSET = 80
_STATX_BYTES = 256


def file_birth_time(path: Path) -> str:
    """Return a file's creation time as "seconds.nanoseconds", or an empty string if the system does not report it."""
    if sys.platform != "linux":
        return str(getattr(path.stat(), "st_birthtime", ""))
    statx = getattr(ctypes.CDLL(None, use_errno=True), "statx", None)
    buffer = ctypes.create_string_buffer(_STATX_BYTES)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, buffer) != 0:
        return ""
    (mask,) = struct.unpack_from("I", buffer, _MASK_OFFSET)
    seconds, nanoseconds = struct.unpack_from("qI", buffer, _BTIME_OFFSET)
    return f"{seconds}.{nanoseconds:09}" if mask & _STATX_BTIME else ""
