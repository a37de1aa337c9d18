"""The damage that the files of a stopped store suffer. It aims at the blocks that are in use."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random

from tests.disk_faults.disk import Image
from tests.disk_faults.world import Snapshot

BLOCK_BYTES = 4096
LOG_HEADER_BYTES = 32
FRAME_BYTES = 24 + BLOCK_BYTES
"""See https://sqlite.org/fileformat2.html for the layout of the write-ahead log and of the free list."""
KEY_COLUMN = re.compile(rb"\bkey +BLOB")


@dataclass(frozen=True)
class Damage:
    kind: str
    file: str
    offset: int = 0

    def __str__(self) -> str:
        return f"{self.kind}/{self.file}/at-{self.offset}"

    def applied_to(self, snapshot: Snapshot) -> Image:
        image = dict(snapshot.images[0])
        file = image.pop(self.file)
        content, block = bytearray(file.content), slice(self.offset, self.offset + BLOCK_BYTES)
        size = len(content[block])
        match self.kind:
            case "missing":
                return image
            case "shortened":
                del content[self.offset :]
            case "changed":
                content[self.offset] ^= 0x04
            case "zeroed":
                content[block] = bytes(size)
            case "misplaced":
                neighbour = abs(self.offset - BLOCK_BYTES)
                content[block] = content[neighbour : neighbour + size].ljust(size, b"\0")
            case "stale":
                earlier = (each[block][:size].ljust(size, b"\0") for each in snapshot.versions.get(self.file, [])[::-1])
                content[block] = next(
                    (each for each in earlier if any(each) and each != content[block]), content[block]
                )
        return image | {self.file: file._replace(content=bytes(content))}


def damage_to(snapshot: Snapshot) -> Iterator[Damage]:
    """Yield each kind of damage for each block in use, except where it would leave the file as it is."""
    image = snapshot.images[0]
    for name, (content, _) in image.items():
        blocks = _blocks_in_use(image, name)
        ends = {0, len(content) // 2, *blocks[-1:], *(_frames(content) if name.endswith("-wal") else ())}
        found = [Damage("missing", name), *(Damage("shortened", name, end) for end in sorted(ends))]
        for start in blocks:
            found += [Damage(kind, name, start) for kind in ("zeroed", "misplaced", "stale")]
            found += [Damage("changed", name, offset) for offset in _bytes_to_change(name, content, start)]
        yield from (damage for damage in found if damage.applied_to(snapshot) != image)


def _bytes_to_change(name: str, content: bytes, start: int) -> list[int]:
    """Choose a byte that holds data. A database page has no checksum, so also choose its count of cells.

    In the schema, also choose the name of a column, because SQLite accepts a table whose column has another name.
    """
    if not name.endswith(".db"):
        return [min(start + 16, len(content) - 1)]
    used = [at for at in range(start, start + BLOCK_BYTES) if content[at]] or [start]
    columns = [match.start() for match in KEY_COLUMN.finditer(content, start, start + BLOCK_BYTES)]
    return sorted({start + 4, Random(start).choice(used), *columns})


def _blocks_in_use(image: Image, name: str) -> list[int]:
    content = image[name].content
    if name.endswith("-wal"):
        return list(range(0, _end_of_log(content), BLOCK_BYTES))
    if not name.endswith(".db"):
        return [0] if content else []
    log = image[f"{name}-wal"].content if f"{name}-wal" in image else b""
    unused = {_integer(log, frame) for frame in _frames(log)} - {1}  # SQLite reads the header before the log.
    trunk = _integer(content, 32)
    while trunk:
        start = (trunk - 1) * BLOCK_BYTES
        unused |= {_integer(content, start + 8 + 4 * leaf) for leaf in range(_integer(content, start + 4))}
        trunk = _integer(content, start)
    return [start for start in range(0, len(content), BLOCK_BYTES) if start // BLOCK_BYTES + 1 not in unused]


def spared_data(snapshot: Snapshot, damaged: Image) -> bytes:
    """Return what is left of the database and the log, without the obsolete frames of an earlier log."""
    databases = [file.content for name, file in damaged.items() if name.endswith(".db")]
    logs = [name for name in damaged if name.endswith("-wal")]
    return b"".join(
        databases + [damaged[name].content[: _end_of_log(snapshot.images[0][name].content)] for name in logs]
    )


def _end_of_log(log: bytes) -> int:
    return max(_frames(log), default=-FRAME_BYTES) + FRAME_BYTES


def _frames(log: bytes) -> list[int]:
    """Return the offsets of the frames that were written since the log was last reset."""
    return [at for at in range(LOG_HEADER_BYTES, len(log), FRAME_BYTES) if log[at + 8 : at + 16] == log[16:24]]


def _integer(content: bytes, offset: int) -> int:
    return int.from_bytes(content[offset : offset + 4])
