"""A real directory, with a record of what has been synced and would therefore survive a power cut."""

import os
import shutil
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import NamedTuple

SECTOR_BYTES = 512
DIRECTORY = "directory"
"""The file name in a call that syncs the directory itself."""


class File(NamedTuple):
    content: bytes
    birth_time: str
    """A node recognises a copy of its database by this time, so a restored image must keep it."""


Image = dict[str, File]


class Call(NamedTuple):
    operation: str
    file: str


class Disk:
    def __init__(self, path: Path, image: Image) -> None:
        self.path = path
        self.must_fail: Callable[[Call, int], bool] = lambda call, offset: False
        self.versions: dict[str, list[bytes]] = defaultdict(list)
        """The content that each file had at each of its syncs."""
        self._birth_times: dict[int, str] = {}
        self._synced_content: dict[str, bytes] = {}
        self._synced_names: dict[str, str] = {}
        self._is_own_call = False
        self.restore(image, is_synced=True)

    def restore(self, image: Image, *, is_synced: bool) -> None:
        """Create the directory anew. The locks and descriptors of a killed node stay with the old files."""
        self._is_own_call = True
        shutil.rmtree(self.path, ignore_errors=True)
        self.path.mkdir(0o700, parents=True)
        for name, file in image.items():
            (self.path / name).write_bytes(file.content)
            self.birth_time(self.path / name, file.birth_time)
        self._is_own_call = False
        if is_synced:
            self._synced_content = {file.birth_time: file.content for file in image.values()}
            self._synced_names = {name: file.birth_time for name, file in image.items()}

    def birth_time(self, path: Path, default: str = "") -> str:
        if (inode := path.stat().st_ino) not in self._birth_times:
            os.open(path, os.O_PATH)  # The inode's number is not reused while this descriptor is open.
            self._birth_times[inode] = default or f"{int(time.time())}.{len(self._birth_times):09}"
        return self._birth_times[inode]

    def image(self) -> Image:
        self._is_own_call = True
        image = {path.name: File(path.read_bytes(), self.birth_time(path)) for path in sorted(self.path.iterdir())}
        self._is_own_call = False
        return image

    def synced_image(self) -> Image:
        return {name: File(self._synced_content.get(born, b""), born) for name, born in self._synced_names.items()}

    def torn_image(self, random: Random) -> Image:
        """Return the files with a random half of the sectors that have not been synced."""
        image = self.image()
        for name, file in image.items():
            if (old := self._without_unsynced_writes(file)) != file.content:
                starts = range(0, len(old), SECTOR_BYTES)
                sectors = (random.choice((old, file.content))[at : at + SECTOR_BYTES] for at in starts)
                image[name] = file._replace(content=b"".join(sectors))
        return image

    def drop_unsynced_writes(self, name: str) -> None:
        """Do what Linux may do after a failed sync, which marks the pages as clean although they were not written."""
        content = self._without_unsynced_writes(self.image()[name])
        with (self.path / name).open("r+b") as file:
            file.write(content)

    def _without_unsynced_writes(self, file: File) -> bytes:
        size = len(file.content)
        return self._synced_content.get(file.birth_time, b"")[:size].ljust(size, b"\0")

    def on_call(self, call: Call, descriptor: int, offset: int) -> bool:
        """Return True if the call must fail. Otherwise record what it syncs."""
        if self._is_own_call:
            return False
        if self.must_fail(call, offset):
            return True
        if call == ("sync", DIRECTORY):
            self._synced_names = {path.name: self.birth_time(path) for path in sorted(self.path.iterdir())}
        elif call.operation == "sync":
            path = Path(f"/proc/self/fd/{descriptor}")
            content = self._synced_content[self.birth_time(path)] = path.read_bytes()
            self.versions[call.file].append(content)
        return False
