"""The faults that strike while a store runs. Each waits for the Nth call of one kind on one file."""

import re
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

from kvstore.storage.fsync import sync_directory
from kvstore.storage.sqlite.data_directory import DATABASE_NAME
from kvstore.storage.sqlite.schema import PAGE_BYTES
from tests.disk_faults.disk import DIRECTORY, Call, Disk, Image
from tests.disk_faults.world import World

ERRORS = ("fails-once", "fails-for-good", "fails-and-drops")
"""The call fails with EIO. So do all later ones of its kind on its file, or the failed sync loses its writes."""
POWER_CUTS = ("power-drops", "power-tears", "killed")
BLACKOUTS = ("blackout-drops", "blackout-tears")
"""These power cuts hit all nodes at once."""
SWAPS = ("removed", "replaced")
"""A replaced file gives way to a copy of its content at the first sync."""
STATISTICS_TABLE = re.compile(rb"table(?:sqlite_stat[14]){2}(.{1,2})CREATE TABLE", re.DOTALL)
"""The schema row of a table of planner statistics, with its page number. Only some SQLite builds have sqlite_stat4."""
SWAP_MOMENTS = 4
"""Each file is removed and replaced at this many syncs, spread over the workload."""


@dataclass(frozen=True)
class Fault:
    kind: str
    call: Call = Call("", "")  # noqa: RUF009 - it is immutable
    number: int = 0
    swapped_file: str = ""

    def __str__(self) -> str:
        return f"{self.kind}/{self.swapped_file or self.call.file}/{self.call.operation}-{self.number}"


NO_FAULT = Fault("none")


def faults_in(calls: Counter[Call], *, has_peers: bool) -> Iterator[Fault]:
    """Yield the errors and power cuts for a workload that makes these calls."""
    for call, count in sorted(calls.items()):
        kinds = ERRORS if call.operation == "sync" and call.file != DIRECTORY else ERRORS[:2]
        if call.operation == "sync":
            kinds += POWER_CUTS + BLACKOUTS * has_peers
        yield from (Fault(kind, call, number) for number in range(1, count + 1) for kind in kinds)


def swaps_in(calls: Counter[Call], files: list[str]) -> Iterator[Fault]:
    call, count = next(each for each in calls.most_common() if each[0].operation == "sync")
    moments = sorted({count * step // (SWAP_MOMENTS + 2) for step in range(1, SWAP_MOMENTS + 1)})
    yield from (Fault(kind, call, number, file) for kind in SWAPS for file in files for number in moments)


def _is_inside(function: Callable) -> bool:
    return any(frame.f_code is function.__code__ for frame, _ in traceback.walk_stack(None))


class Injector:
    """Counts the calls on the first disk inside a `with` block, and injects a fault. The disk is sound afterwards."""

    def __init__(self, world: World, fault: Fault, kill: Callable[[int, Image | None], None]) -> None:
        self.fault = fault
        self.calls = Counter[Call]()
        self.has_struck = False
        self.has_given_error = False
        self.values_at_fault: dict[bytes, bytes | None] = {}
        self._world = world
        self._disk = world.disks[0]
        self._kill = kill
        self._first_image: Image = {}

    def __enter__(self) -> None:
        self._disk.must_fail = self._must_fail

    def __exit__(self, *_: object) -> None:
        self._disk.must_fail = lambda call, offset: False

    def _must_fail(self, call: Call, offset: int) -> bool:
        fault = self.fault
        self.calls[call] += 1
        if call != fault.call:
            return False
        if fault.kind == "replaced" and not self._first_image:
            self._first_image = self._disk.image()
        if is_due := self.calls[call] == fault.number:
            self._strike(fault)
        fails = (is_due and fault.kind in ERRORS) or (self.has_struck and fault.kind == "fails-for-good")
        self.has_given_error |= fails and not self._is_ignored_by_sqlite(call, offset)
        return fails

    def _is_ignored_by_sqlite(self, call: Call, offset: int) -> bool:
        """Recognise the two calls that SQLite does without: its directory sync, and its read of planner statistics."""
        if call.file == DIRECTORY:
            return not _is_inside(sync_directory)
        if call != ("read", DATABASE_NAME):
            return False
        pages = STATISTICS_TABLE.findall((self._disk.path / call.file).read_bytes())
        return offset // PAGE_BYTES + 1 in map(int.from_bytes, pages)

    def _strike(self, fault: Fault) -> None:
        self.has_struck = True
        self.values_at_fault = dict(self._world.model.values)
        self._world.trace(f"FAULT {fault}", with_stack=True)
        self._world.reports.clear()
        if fault.kind == "fails-and-drops":
            self._disk.drop_unsynced_writes(fault.call.file)
        elif fault.kind in SWAPS:
            (path := self._disk.path / fault.swapped_file).unlink()
            if fault.kind == "replaced":
                path.write_bytes(self._first_image[path.name].content)
        elif fault.kind not in ERRORS:
            for number, disk in enumerate(self._world.disks if fault.kind in BLACKOUTS else [self._disk]):
                self._kill(number, self._after_power_cut(disk))

    def _after_power_cut(self, disk: Disk) -> Image | None:
        if self.fault.kind == "killed":
            return None
        return disk.synced_image() if self.fault.kind.endswith("drops") else disk.torn_image(Random(str(self.fault)))
