"""Sends the writes and the reads of a run."""

import asyncio
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from itertools import count, permutations, product, starmap

from kvstore.backends.credentials import Credentials
from kvstore.client.async_client import AsyncClient
from kvstore.client.stores import store_for_address
from kvstore.errors import KvstoreError
from kvstore.loadtest.levels.choices import (
    Choice,
    choices_for,
    local_choices,
    requested_choices,
    session_and_bounded_choices,
)
from kvstore.loadtest.levels.members import Members
from kvstore.loadtest.levels.requests import Requests
from kvstore.loadtest.levels.samples import ChoiceSamples, Samples, breaks_bound, is_violation, percentile
from kvstore.loadtest.levels.settings import Settings
from kvstore.loadtest.levels.workload_sender import WorkloadSender
from kvstore.tools.progress import Progress
from kvstore.values import Value, Written

PROBE_INTERVAL_S = 0.1
"""The shortest mean time between a user's probes. Ten users send at most about 100 probes a second."""
TIMEOUT_S = 5.0
WRITES_PER_KEY = 10
"""Most writes replace a value, as in an application, and the keys still spread over all partitions."""
DELAY_FACTORS = (0, 0.5, 1, 3)
"""The delays as multiples of the replication time."""
REPLICATION_MS_MIN = 2.0
"""Timers have a resolution of one millisecond, so shorter replication times would give equal delays."""
REPLICATION_MS_MAX = 2000.0
"""The calibration stops waiting for a write after this time, because the nodes may be partitioned."""
CALIBRATION_WRITES = 6
"""The writes at each node. Every other one follows a strong write, so it is deferred and takes longest to spread."""
POLL_INTERVAL_S = 0.001


@dataclass(frozen=True)
class _Probe:
    """One write, and the only read that checks it. A second read could find a replica that the first had repaired."""

    choice: Choice
    delay_ms: int
    writer: str
    reader: str


@dataclass
class _Key:
    name: str
    acknowledged_s: list[float] = field(default_factory=list)
    """The time at which each write was acknowledged. The first byte of a value is the number of its write, from 1."""

    def missed_by(self, value: Value | None) -> list[float]:
        """Return the times of the writes that are newer than the result of a read."""
        return self.acknowledged_s[value.value[0] if value and value.value else 0 :]


class _User:
    """A sequence of requests with its own connections, and its own keys for each choice and writing node."""

    def __init__(self, clients: dict[str, AsyncClient], prefix: str) -> None:
        self.clients = clients
        self._names = (f"{prefix}{number}" for number in count())
        self._keys: dict[tuple[Choice, str], _Key] = {}

    def take_key(self, probe: _Probe) -> _Key:
        """Return a key for the probe. It is used again only after keep_key()."""
        return self._keys.pop((probe.choice, probe.writer), None) or _Key(next(self._names))

    def keep_key(self, probe: _Probe, key: _Key) -> None:
        if len(key.acknowledged_s) < WRITES_PER_KEY:
            self._keys[probe.choice, probe.writer] = key


class Measurement:
    """One run. `samples` has what was measured so far, also after run() has been cancelled."""

    def __init__(self, members: Members, credentials: Credentials, prefix: str, settings: Settings) -> None:
        self.samples = Samples()
        self._settings = settings
        self._workload: WorkloadSender | None = None
        self._run_prefix = prefix
        self._members = members
        self._credentials = credentials
        self._prefix = f"{prefix}levels/"
        self._pairs = _pairs_by_read_site(members)
        self._is_stopping = False

    async def run(self, progress: Progress) -> None:
        """Measure for the planned time, but at least until each choice has been tried at each delay."""
        task = asyncio.create_task(self._run(progress))
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            # An abandoned write could arrive after the caller has removed the keys, so the requests may finish.
            self._is_stopping = True
            await task
            raise
        self.samples.is_complete = True

    async def _run(self, progress: Progress) -> None:
        samples, seconds, user_count = self.samples, self._settings.seconds, self._settings.users
        async with AsyncExitStack() as stack:
            users = [_User(await self._connect(stack), f"{self._prefix}{number}/") for number in range(user_count)]
            await asyncio.gather(*(self._warm_up(client) for user in users for client in user.clients.values()))
            samples.choices.update({choice: ChoiceSamples() for choice in self._choices()})
            if (workload := self._settings.workload) is not None:
                self._workload = WorkloadSender(workload, list(samples.choices), self._run_prefix)
            samples.replication_ms = await self._replication_ms(users[0])
            unit_ms = max(samples.replication_ms or 0, REPLICATION_MS_MIN)
            samples.delays_ms = tuple(round(float(f"{factor * unit_ms:.2g}")) for factor in DELAY_FACTORS)
            began_s, began_cpu_s = time.perf_counter(), time.process_time()
            probes = self._schedule(began_s + seconds)

            async def work(user: _User) -> None:
                await asyncio.sleep(random.uniform(0, PROBE_INTERVAL_S))
                for probe in probes:
                    next_s = time.perf_counter() + PROBE_INTERVAL_S * random.uniform(0.5, 1.5)
                    await self._send(user, probe)
                    done_s = min(time.perf_counter() - began_s, seconds)
                    progress.show(f"measuring the levels: {done_s:.0f} of {seconds:.0f} s", done_s, seconds)
                    await asyncio.sleep(next_s - time.perf_counter())

            await asyncio.gather(*map(work, users))
            samples.seconds, samples.cpu_seconds = time.perf_counter() - began_s, time.process_time() - began_cpu_s
            await asyncio.sleep(samples.delays_ms[-1] / 1000)  # The last writes must spread before they are removed.

    async def _connect(self, stack: AsyncExitStack) -> dict[str, AsyncClient]:
        """Return a client for each node. It uses no other node, and does not hide a failure behind retries."""
        return {
            name: await stack.enter_async_context(
                AsyncClient(store_for_address(url, self._credentials, timeout_s=TIMEOUT_S, routing=False, retry=False))
            )
            for name, url in self._members.addresses.items()
        }

    async def _warm_up(self, client: AsyncClient) -> None:
        """Open the connection, so that no measured request includes a handshake."""
        with suppress(KvstoreError):
            await client.get(f"{self._prefix}warm-up", consistency="weak")

    def _choices(self) -> list[Choice]:
        n, bound_s = self._members.n, self._settings.bound_s
        local = [choice for choice in local_choices(self._members.replicas_per_site) if self._pairs[choice.read_site]]
        plain = dict.fromkeys([*choices_for(n), *requested_choices(n, self._settings.quorums)])
        return [*plain, *local, *session_and_bounded_choices(n, bound_s)]

    async def _replication_ms(self, user: _User) -> float | None:
        """Return the time after which 90% of writes with w=1 are visible at another node, or None if all fail."""
        times_ms: list[float] = []

        async def time_pair(writer: str, reader: str) -> None:
            with suppress(KvstoreError):
                for number in range(CALIBRATION_WRITES):
                    if self._is_stopping:
                        return
                    key = f"{self._prefix}calibration/{writer}/{number}"
                    if number % 2:
                        await user.clients[writer].put(key, "earlier", consistency="strong")
                    times_ms.append(await _invisible_ms(user.clients[writer], user.clients[reader], key))

        await asyncio.gather(*starmap(time_pair, _ring(list(user.clients))))
        return percentile(times_ms, 90)

    def _schedule(self, end_s: float) -> Iterator[_Probe]:
        """Yield rounds of all choices and delays in random order, so that a drift in load affects all alike."""
        cases = list(enumerate(product(self.samples.choices, self.samples.delays_ms)))
        for round_number in count():
            random.shuffle(cases)
            for offset, (choice, delay_ms) in cases:
                if self._is_stopping or (round_number and time.perf_counter() >= end_s):
                    return
                pairs = self._pairs[choice.read_site]
                yield _Probe(choice, delay_ms, *pairs[(round_number + offset) % len(pairs)])

    async def _send(self, user: _User, probe: _Probe) -> None:
        choice, key = probe.choice, user.take_key(probe)
        samples, requests = self.samples.choices[choice], Requests(choice)
        writer, reader = user.clients[probe.writer], user.clients[probe.reader]
        content = bytes([len(key.acknowledged_s) + 1]) + random.randbytes(self._settings.value_bytes - 1)
        try:
            if choice.bound_s is not None:  # Otherwise the node would have no result in memory that can become stale.
                began_s = time.perf_counter()
                self._check_bound(probe, key, began_s, await requests.get(reader, key.name))
            began_s = time.perf_counter()
            written = await requests.put(writer, key.name, content)
            key.acknowledged_s.append(acknowledged_s := time.perf_counter())
            samples.write_ms.append(1000 * (acknowledged_s - began_s))
            if probe.delay_ms:
                await asyncio.sleep(probe.delay_ms / 1000)
                self.samples.late_ms.append(1000 * (time.perf_counter() - acknowledged_s) - probe.delay_ms)
            began_s = time.perf_counter()
            value = await requests.get(reader, key.name)
            samples.read_ms.append(1000 * (time.perf_counter() - began_s))
            self._check_bound(probe, key, began_s, value)
            self._record(probe, key, written, value, is_stale=value is None or value.value != content)
            user.keep_key(probe, key)  # After a failed write, it is dropped, because that write may still take effect.
            if self._workload is not None:
                await self._workload.send(reader, choice, samples)
        except KvstoreError as error:
            samples.errors[error.code] += 1

    def _check_bound(self, probe: _Probe, key: _Key, began_s: float, value: Value | None) -> None:
        bound_s = probe.choice.bound_s
        if bound_s is None or not (missed := key.missed_by(value)):
            return
        if breaks_bound(bound_s, missed_s := began_s - missed[0], value):
            age = f", and its receipt had age={value.receipt.age}" if value and value.receipt else ""
            self.samples.choices[probe.choice].add_violation(
                f"a read of {key.name} at {probe.reader} missed a write that was {missed_s:.3f} s old{age}"
            )

    def _record(self, probe: _Probe, key: _Key, written: Written, value: Value | None, *, is_stale: bool) -> None:
        samples = self.samples.choices[probe.choice]
        if is_stale and probe.choice.bound_s is None and is_violation(probe.choice, written, value):
            found = f"version {value.version}" if value else "no value"
            samples.add_violation(
                f"{probe.writer} acknowledged version {written.version} of {key.name}, and a read at {probe.reader} "
                f"{probe.delay_ms} ms later returned {found}"
            )
        # An address can be that of a load balancer, so only the receipts say which nodes received the requests.
        if value and value.receipt and written.receipt and value.receipt.coordinator == written.receipt.coordinator:
            self.samples.same_node_reads += 1
            if probe.writer != probe.reader and not is_stale:
                return
        samples.reads[probe.delay_ms] += 1
        samples.stale[probe.delay_ms] += is_stale


def _pairs_by_read_site(members: Members) -> dict[str | None, list[tuple[str, str]]]:
    """Return the writing and the reading nodes for each value of Choice.read_site."""
    pairs = list(permutations(members.addresses, 2)) or list(_ring(list(members.addresses)))
    sites = members.sites
    local = [(writer, reader) for writer, reader in pairs if writer in sites and reader in sites]
    same = [(writer, reader) for writer, reader in local if sites[writer] == sites[reader]]
    return {None: pairs, "same": same, "other": [pair for pair in local if pair not in same]}


def _ring(names: Sequence[str]) -> Iterator[tuple[str, str]]:
    return zip(names, [*names[1:], names[0]], strict=True)


async def _invisible_ms(writer: AsyncClient, reader: AsyncClient, key: str) -> float:
    """Write an empty value, and return the time from the acknowledgement to the start of the first read of it."""
    await writer.put(key, "", consistency="weak", w=1)
    acknowledged_s = time.perf_counter()
    while (waited_ms := 1000 * (time.perf_counter() - acknowledged_s)) < REPLICATION_MS_MAX:
        found = await reader.get(key, consistency="weak", r=1)
        if found is not None and found.value == b"":
            break
        await asyncio.sleep(POLL_INTERVAL_S)
    return waited_ms
