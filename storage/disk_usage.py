"""What a node keeps on its disk: the database, and the corrupt files that were set aside.

A node never deletes a file that was set aside, because it may hold the only copy of a weak write, or the last copy of
any key if the other replicas are lost too.
"""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

NAMED_FILES_MAX = 8
"""The most files that a message names. One corruption leaves up to five, and any number of corruptions can occur."""

WRITE_AMPLIFICATION = 2.5
"""The disk space that a byte of a value needs until its checkpoint: in the log, the database and partly used pages."""
RESERVE_FILE_BYTES = 1024 * 1024
"""The minimum size of the file that reserves disk space, except on very small disks."""


@dataclass(frozen=True, slots=True)
class DiskUsage:
    database_bytes: int = 0
    """The size of the database and its write-ahead log."""
    set_aside: Mapping[Path, int] = field(default_factory=dict)
    """The size of each file or directory that was set aside as corrupt, by absolute path."""

    @property
    def set_aside_bytes(self) -> int:
        return sum(self.set_aside.values())

    def describe_set_aside(self) -> str:
        """Return sentences that name the largest files that were set aside, and say how to free their space."""
        paths = sorted(self.set_aside, key=lambda path: (-self.set_aside[path], path))[:NAMED_FILES_MAX]
        others = len(self.set_aside) - len(paths)
        return (
            f"Corrupt files that were set aside take {mebibytes(self.set_aside_bytes)}. They may hold the only copy of "
            "some weak writes. Move them to another disk or, if the other replicas or a backup are intact, delete "
            f"{f'the largest {len(paths)} of the {len(self.set_aside)}' if others else 'them'} with "
            f"`{shlex.join(['rm', '-r', *map(str, paths)])}`"
        )


def mebibytes(count: float) -> str:
    return f"{count / (1 << 20):.1f} MiB"
