"""When a file was made on this disk: what no copy of it takes along.

Neither cp nor tar, nor a backup that is put back, can set the moment at which the file system made a file; and neither
a restart, a new mount, nor another owner changes it. So whoever has noted it in the file can tell that this is not the
file that it was noted in. It says nothing where whole disks are copied, or where a file is written over in place.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from pathlib import Path

# linux/stat.h
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_MASK_OFFSET = 0
_BTIME_OFFSET = 80
_STATX_BYTES = 256


def file_birth_time(path: Path) -> str:
    """The moment, in seconds and nanoseconds; empty where the system does not tell."""
    if sys.platform != "linux":
        return str(getattr(path.stat(), "st_birthtime", ""))
    statx = getattr(ctypes.CDLL(None, use_errno=True), "statx", None)
    buffer = ctypes.create_string_buffer(_STATX_BYTES)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, buffer) != 0:
        return ""
    (mask,) = struct.unpack_from("I", buffer, _MASK_OFFSET)
    seconds, nanoseconds = struct.unpack_from("qI", buffer, _BTIME_OFFSET)
    return f"{seconds}.{nanoseconds:09}" if mask & _STATX_BTIME else ""
