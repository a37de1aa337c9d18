"""The course of a case on a local file. Each case raises Violation, or returns the outcome."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import kvstore
from tests.disk_faults import rules
from tests.disk_faults.damage import Damage
from tests.disk_faults.disk import Call, Image
from tests.disk_faults.faults import NO_FAULT, Fault, Injector
from tests.disk_faults.model import KEYS, PREFIX, WrongResult
from tests.disk_faults.outcomes import Outcome
from tests.disk_faults.world import Snapshot, Violation, World

FILE_NAME = "app.db"
LAST_CREATED_KEY = KEYS[-2]


class Application:
    """A program that uses `kvstore.open()`, and goes on after errors. Once it is killed, its results do not count."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.wrong_results: list[WrongResult] = []
        self.files_at_death: Image | None = None
        self._client: kvstore.Client | None = None

    def kill(self, number: int, image: Image | None) -> None:
        self.files_at_death = self.world.disks[number].image() if image is None else image

    @property
    def client(self) -> kvstore.Client:
        if self._client is None:
            self._client = kvstore.open(self.world.disks[0].path / FILE_NAME)
        return self._client

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except kvstore.KvstoreError as error:
            self.world.report("A call failed:", error)

    def write(self, key: bytes, value: bytes | None) -> None:
        if self.files_at_death is not None:
            return
        with self._reporting():
            try:
                self.client.delete(key.decode()) if value is None else self.client.put(key.decode(), value)
            except kvstore.OutcomeUnknown:
                self.world.model.unknown[key].add(value)
                raise
            if self.files_at_death is None:
                self.world.model.acknowledge(key, value)
            else:
                self.world.model.unknown[key].add(value)

    def put(self, keys: list[bytes]) -> None:
        for key in keys:
            self.write(key, self.world.model.new_value(key))

    def read_all(self) -> None:
        for key in KEYS:
            with self._reporting():
                entry = self.client.get(key.decode())
                self._observe(key, None if entry is None else entry.value)
        with self._reporting():
            listed = {entry.key.encode(): entry.value for entry in self.client.list(PREFIX.decode(), values=True)}
            for key, value in (dict.fromkeys(KEYS) | listed).items():
                self._observe(key, value)

    def _observe(self, key: bytes, value: bytes | None) -> None:
        if self.files_at_death is None and (wrong := self.world.model.observe(key, value)) is not None:
            self.wrong_results.append(wrong)

    def close(self) -> None:
        if self._client is not None:
            with self._reporting():
                self._client.close()


def fill(world: World) -> Snapshot:
    application = Application(world)
    application.put([*KEYS[:-2], *KEYS[:-2], LAST_CREATED_KEY])
    application.close()
    return world.snapshot()


def _run_workload(world: World, fault: Fault) -> Injector:
    application = Application(world)
    with (injector := Injector(world, fault, application.kill)):
        application.put([KEYS[1], KEYS[-1]])
        application.read_all()
        application.write(KEYS[1], None)
        application.close()
    if application.files_at_death is not None:
        world.disks[0].restore(application.files_at_death, is_synced=True)
    rules.no_wrong_result(application.wrong_results)
    return injector


def count_calls(world: World) -> Counter[Call]:
    calls = _run_workload(world, NO_FAULT).calls
    assert not world.reports, world.reports
    return calls


def run_with_fault(world: World, fault: Fault) -> Outcome:
    injector = _run_workload(world, fault)
    assert injector.has_struck, "The workload did not reach the fault."
    if injector.has_given_error or fault.swapped_file == FILE_NAME:
        rules.fault_is_reported(world)
    if fault.swapped_file != FILE_NAME:
        world.reports.clear()
        application = Application(world)
        application.read_all()
        application.put(KEYS[:1])
        rules.no_wrong_result(application.wrong_results)
        if world.reports:
            raise Violation(f"Not repaired: the disk is sound again, but the file is not. {world.reports[0]}")
    return Outcome.PASSED


def open_with_damage(world: World, damage: Damage) -> Outcome:
    """Check that the file returns no value that was never written, and keeps what the damage has spared.

    It has neither a scrub nor a second copy, so it cannot know that a row is out of date or missing.
    """
    world.disks[0].restore(damaged := damage.applied_to(world.start), is_synced=True)
    # Clearing the journal's header is the commit. Without that write, the files are those of a crash just before it.
    if has_lost_commit := damage == Damage("stale", f"{FILE_NAME}-journal", 0):
        world.model.acknowledge(LAST_CREATED_KEY, None)
    application = Application(world)
    application.read_all()
    application.put(KEYS[-1:])
    application.close()
    wrong_results = application.wrong_results
    rules.no_wrong_result(wrong for wrong in wrong_results if not wrong.is_stale or damage.file != FILE_NAME)
    rules.no_value_is_discarded(world, damaged)
    return Outcome.SILENT_LOSS if (wrong_results or has_lost_commit) and not world.reports else Outcome.PASSED
