"""Starts and stops the nodes of a case, and sends them strong requests whose results the model checks."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from functools import cache

from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    ConditionKind,
    ListOk,
    ListRequest,
    ReadOk,
    ReadRequest,
    Unknown,
    WriteOk,
)
from kvstore.server.config.node_config import NodeConfig, load_config
from kvstore.storage.engine import CorruptState, StorageError
from tests.disk_faults.model import KEYS, PREFIX, WrongResult
from tests.disk_faults.processes import Process
from tests.disk_faults.world import Violation, World, until
from tests.specification.stores.network import HOST
from tests.support import commands
from tests.support.write_requests import WriteRequest

VICTIM, SURVIVOR, LAGGARD = range(3)
"""The victim has the faulty disk. The survivor has every write, and the laggard may have missed the latest ones."""
REQUEST_TIMEOUT_S = 1.0
START_S = 1.5
"""A node that is not ready after this long is waiting for a peer or an operator."""
STOP_S = 30.0


@cache
def _config(number: int, size: int) -> NodeConfig:
    members = ",".join(f"n{each}={HOST}:{150 + each}" for each in range(size))
    flags = {"name": f"n{number}", "data": "unused", "members": members, "replicas": str(size), "partitions": "2"}
    flags |= {"http": f"{HOST}:{100 + number}", "peer": f"{HOST}:{150 + number}"}
    return replace(load_config(flags, {}), drain_timeout_s=0.1, anti_entropy_interval_s=1.0, scrub_period_s=10.0)


class Nodes:
    def __init__(self, world: World) -> None:
        self.world = world
        self.all = range(len(world.disks))
        self.processes: dict[int, Process] = {}
        self.wrong_results: list[WrongResult] = []
        self.may_scrub = asyncio.Event()
        """While this is clear, the victim acts as with a large database, whose scrub takes minutes to reach a page."""
        self.may_scrub.set()
        self._quorum = majority(len(self.all))

    @property
    def victim(self) -> Process:
        return self.processes[VICTIM]

    @property
    def running(self) -> list[int]:
        return [number for number, process in sorted(self.processes.items()) if process.is_alive]

    async def start(self, *numbers: int, timeout_s: float = START_S) -> None:
        """Start those of the nodes that are down, and give all running nodes time to become ready."""
        self.world.trace(f"start {numbers}")
        for number in sorted(set(numbers) - set(self.running)):
            if number in self.processes:
                await self.processes[number].exited
            disk = self.world.disks[number]
            may_scrub = self.may_scrub if number == VICTIM else asyncio.Event()
            self.processes[number] = Process(replace(_config(number, len(self.all)), data=disk.path), disk, may_scrub)

        def is_settled() -> bool:
            return len(self.running) < self._quorum or all(self.processes[each].is_ready for each in self.running)

        await until(is_settled, timeout_s)

    async def stop(self, *numbers: int) -> None:
        self.world.trace(f"stop {numbers}")
        for process in map(self.processes.get, numbers):
            if process.is_alive:
                process.stop_signal.set_result(None)
            if not await until(process.exited.done, STOP_S):
                raise Violation(f"Hang: {process.name} does not stop.")

    async def kill(self, *numbers: int) -> None:
        self.world.trace(f"kill {numbers}")
        for process in filter(None, map(self.processes.get, numbers)):
            process.kill()
            await process.exited

    async def scrub(self) -> None:
        """Let the victim finish its first pass of the scrub, if it can."""
        self.may_scrub.set()
        await until(lambda: self.victim.scrubs or not self.victim.is_alive, START_S)

    async def put(self, keys: Iterable[bytes]) -> bool:
        """Give the keys new values concurrently, and return True if all writes were acknowledged."""
        return all(await asyncio.gather(*(self.write(key, self.world.model.new_value(key)) for key in keys)))

    async def write(self, key: bytes, value: bytes | None, condition: Condition = ALWAYS) -> bool:
        if (process := self._coordinator(KEYS.index(key))) is None:
            return False
        request = WriteRequest(key, value, "", Level.STRONG, self._quorum, REQUEST_TIMEOUT_S, condition)
        outcome = await process.call(lambda node: commands.submit(node, request))
        self.world.trace(f"write {key[:5]}: {outcome}")
        if isinstance(outcome, WriteOk):
            if condition.kind is ConditionKind.IF_ABSENT:
                self._observe(key, None)
            self.world.model.acknowledge(key, value)
        elif outcome is None or isinstance(outcome, Unknown):
            self.world.model.unknown[key].add(value)
        return isinstance(outcome, WriteOk)

    async def create(self, key: bytes) -> None:
        await self.write(key, self.world.model.new_value(key), Condition(ConditionKind.IF_ABSENT))

    async def read_all(self) -> bool:
        """Get each key and then list them all. Return True if every request had a result."""
        return all([*await asyncio.gather(*map(self._get, KEYS)), await self._list()])

    async def settle_unknown_writes(self) -> None:
        await asyncio.gather(*(self._get(key) for key in KEYS if self.world.model.unknown[key]))

    async def _get(self, key: bytes) -> bool:
        request = ReadRequest(key, Level.STRONG, self._quorum, REQUEST_TIMEOUT_S)
        process = self._coordinator(KEYS.index(key))
        outcome = process and await process.call(lambda node: node.router.read(request))
        if isinstance(outcome, ReadOk):
            self._observe(key, outcome.record and outcome.record.value)
        elif outcome is not None:
            self._note_refusal(outcome)
        return isinstance(outcome, ReadOk)

    async def _list(self) -> bool:
        request = ListRequest(PREFIX, None, 100, True, Level.STRONG, self._quorum, REQUEST_TIMEOUT_S)
        process = self._coordinator(0)
        outcome = process and await process.call(lambda node: node.lister.page(request))
        if isinstance(outcome, ListOk):
            for key, value in (dict.fromkeys(KEYS) | {row.key: row.value for row in outcome.entries}).items():
                self._observe(key, value)
        elif outcome is not None:
            self._note_refusal(outcome)
        return isinstance(outcome, ListOk)

    def _coordinator(self, turn: int) -> Process | None:
        serving = [self.processes[number] for number in self.running if self.processes[number].node]
        return serving[turn % len(serving)] if serving and len(self.running) >= self._quorum else None

    def _note_refusal(self, outcome: object) -> None:
        (self.world.report if len(self.all) == 1 else self.world.trace)(f"A read failed: {outcome}")

    def _observe(self, key: bytes, value: bytes | None) -> None:
        if (wrong := self.world.model.observe(key, value)) is not None:
            self.world.trace(f"wrong result: {wrong.description}")
            self.wrong_results.append(wrong)

    async def replica_problem(self, number: int) -> str | None:
        """Return why a node is not healthy or does not store the current values, or None if it is right."""
        process = self.processes[number]
        if not process.is_ready:
            reason = process.node._view.not_ready_reasons() if process.node else self.world.reports[-1:]
            return f"{process.name} does not serve: {reason}"
        try:
            states = await process.call(lambda node: node.engine.load(KEYS))
        except StorageError as error:
            return f"{process.name} cannot read its rows: {error}"
        if states is None:
            return f"{process.name} has exited"
        for key, state in states.items():
            if isinstance(state, CorruptState) or (state.record and state.record.value) != self.world.model.values[key]:
                return f"{process.name} does not store the current value of {key[:5]}"
        return None
