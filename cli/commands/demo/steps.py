"""The steps of the demo that show consistency levels, votes, node failures and recovery, in the order they run.

The later steps are in `fencing.py` and `partition.py`.
"""

import asyncio
import time
from typing import Any

from kvstore.api.paths import CLUSTER, PLACEMENT
from kvstore.cli.commands.demo.cluster import DemoCluster
from kvstore.cli.commands.demo.narrator import Narrator, poll_until
from kvstore.client.async_client import AsyncClient
from kvstore.errors import NotApplied, OutcomeUnknown, QuorumUnavailable
from kvstore.values import Receipt, Value

CANDIDATES = ("anna", "ben", "chloe")
"""The candidates in the demo's vote, one for each node."""
RETRY_DELAY_S = 0.02
"""The pause after a failed write, so that the demo's background writer does not spin while no node is reachable."""
WRITE_COUNT = 25
"""The number of acknowledged writes to wait for before a node is killed, and again afterwards."""
RECOVERY_TIMEOUT_S = 30.0
"""The timeout for restarted nodes to become ready, and for replicas to converge. It allows for a busy machine."""
NO_MAJORITY_TIMEOUT_S = 2.0
"""The timeout of a strong write that is expected to fail. It is short so that the demo does not stall."""
SURVIVOR_VALUE = "from the surviving node"
"""The value that the demo writes with eventual consistency while only one node is running.

The value must later reach all replicas.
"""


async def start_cluster(cluster: DemoCluster, narrator: Narrator) -> None:
    """Start the three nodes, and check that each one sees all three as alive."""
    narrator.begin_step("Start a cluster")
    narrator.explain(
        f"Three nodes start on this machine: {', '.join(cluster.names)}. Each is a separate process with its own data "
        "directory and HTTP port, as it would be on its own machine. Each stores a replica of every key."
    )
    started_s = narrator.elapsed_s
    await cluster.links.start()
    await cluster.start()
    await cluster.wait_ready()
    ready_s = narrator.elapsed_s - started_s

    async def alive_counts_if_complete() -> list[int] | None:
        views = [await cluster.nodes.get_json(CLUSTER, only=cluster.urls[name]) for name in cluster.names]
        alive = [sum(member["state"] in {"self", "alive"} for member in view["members"]) for view in views]
        return alive if min(alive) == len(cluster.names) else None

    alive = await poll_until(alive_counts_if_complete, "each node to see all three members")
    ports = ", ".join(str(node.plan.http_port) for node in cluster.processes.values())
    narrator.record(
        "cluster",
        alive == [len(cluster.names)] * len(cluster.names),
        f"Ready after {ready_s:.1f} s on ports {ports}. Each node sees {min(alive)} live members.",
    )


async def show_consistency_levels(cluster: DemoCluster, narrator: Narrator) -> None:
    """Send requests at each consistency level, and check how many replicas each one needed."""
    narrator.begin_step("Each request chooses its consistency level")
    narrator.explain("Every response includes a receipt, which shows the consistency level and the replicas involved.")
    written = await cluster.clients["n1"].put("greeting", "hello", consistency="strong")
    reads = [await cluster.clients[name].get("greeting", consistency="strong") for name in cluster.names]
    current = [read for read in reads if read is not None and (read.version, read.text) == (written.version, "hello")]
    narrator.record(
        "strong",
        written.level == "strong" and written.acks >= 2 and len(current) == len(cluster.names),
        f"Strong write through n1: {describe_receipt(written.receipt)}. "
        f"Strong reads through {', '.join(cluster.names)}: {len(current)} of {len(cluster.names)} return it.",
    )

    client = cluster.clients["n2"]
    written = await client.put("visits", "1", consistency="weak")

    async def read_new_version() -> Value | None:
        found = await client.get("visits", consistency="weak")
        return found if found is not None and found.version == written.version else None

    found = await poll_until(read_new_version, "a weak read to return the weak write")
    needed = [receipt.needed for receipt in (written.receipt, found.receipt) if receipt is not None]
    narrator.record(
        "weak",
        written.level == "weak" and found.text == "1" and needed == [1, 1],
        f"Weak write through n2: {describe_receipt(written.receipt)}. Weak read: {describe_receipt(found.receipt)}.",
    )

    writes = [
        await cluster.clients[name].put(f"seen/{name}", "was here", consistency="eventual") for name in cluster.names
    ]
    narrator.record(
        "eventual",
        all(write.level == "eventual" and write.receipt is not None and write.receipt.needed == 1 for write in writes),
        f"Each node accepted an eventual write. The last write: {describe_receipt(writes[-1].receipt)}.",
    )


def describe_receipt(receipt: Receipt | None) -> str:
    """Describe how many replicas a request needed and which ones responded."""
    if receipt is None:
        return "no receipt"
    hints = ", with hints stored for the unreachable replicas" if receipt.hinted else ""
    replicas = " and ".join(receipt.replicas) or "none"
    return f"{receipt.needed} of {receipt.n} replicas needed, {receipt.acks} responded ({replicas}){hints}"


async def hold_vote(cluster: DemoCluster, narrator: Narrator) -> None:
    """Propose three candidates concurrently and one later, and check that all of them get the same winner."""
    narrator.begin_step("A vote")
    narrator.explain(
        f"The candidates {', '.join(CANDIDATES)} propose themselves at the same time, each through a different node. "
        "The first proposal that reaches a majority of the replicas wins permanently."
    )
    voters = zip(cluster.clients.values(), CANDIDATES, strict=True)
    decisions = await asyncio.gather(*(client.vote("captain", candidate) for client, candidate in voters))
    winners = {decision.winner for decision in decisions}
    views = ", ".join(f"{name} sees {decision.winner}" for name, decision in zip(CANDIDATES, decisions, strict=True))
    narrator.record(
        "vote",
        len(winners) == 1 and winners <= set(CANDIDATES) and sum(decision.is_new for decision in decisions) <= 1,
        f"The winner is {' and '.join(sorted(winners))}: {views}.",
    )
    late = await cluster.clients["n3"].vote("captain", "dora")
    narrator.record(
        "vote-stands",
        {late.winner} == winners and not late.is_new,
        f"A fourth candidate, dora, votes later through n3 and learns that {late.winner} won.",
    )


class CounterWriter:
    """An async context manager that writes 1, 2, 3, ... to one key in the background, one strong write at a time."""

    KEY = "counter"

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._stop = asyncio.Event()
        self._task: asyncio.Task[None]
        self.acknowledged: list[int] = []
        self.unknown: list[int] = []
        """The numbers whose writes have an unknown outcome, and therefore may or may not have been applied."""
        self.longest_gap_s = 0.0
        """The longest time between two consecutive acknowledged writes."""

    async def __aenter__(self) -> CounterWriter:
        self._task = asyncio.get_running_loop().create_task(self._write_loop())
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._stop.set()
        if error_type is not None:
            self._task.cancel()
        await asyncio.wait([self._task])
        if error_type is None:
            self._task.result()

    async def has_acknowledged(self, count: int) -> bool | None:
        """Return True once `count` writes are acknowledged, and None until then. Raises if the write loop failed."""
        if self._task.done():
            self._task.result()
        return True if len(self.acknowledged) >= count else None

    def is_valid_final_value(self, number: int) -> bool:
        """Return whether a strong read may return `number` after the demo's writes have stopped.

        The number must come from the last acknowledged write, or from a write whose outcome is unknown.
        """
        return number in self.acknowledged[-1:] or number in self.unknown

    async def _write_loop(self) -> None:
        number = 0
        last_acknowledged_s = time.monotonic()
        while not self._stop.is_set():
            number += 1
            try:
                await self._client.put(self.KEY, str(number), consistency="strong")
            except (OutcomeUnknown, NotApplied) as error:
                self.unknown += [number] if isinstance(error, OutcomeUnknown) else []
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                self.acknowledged.append(number)
                self.longest_gap_s = max(self.longest_gap_s, time.monotonic() - last_acknowledged_s)
                last_acknowledged_s = time.monotonic()


async def kill_primary(cluster: DemoCluster, narrator: Narrator) -> str:
    """Kill the primary replica of a key during strong writes, and check that no write is lost.

    Return the name of the killed node.
    """
    narrator.begin_step("A node crashes")
    primary = str((await cluster.nodes.get_json(PLACEMENT, {"key": CounterWriter.KEY}))["primary"])
    narrator.explain(
        f"A client increments a counter with one strong write after another. All writes to this key go through its "
        f"primary, {primary}. The demo now kills that node with SIGKILL, so that it cannot shut down cleanly."
    )
    async with CounterWriter(cluster.failover_client) as writer:
        await poll_until(lambda: writer.has_acknowledged(WRITE_COUNT), f"{WRITE_COUNT} acknowledged writes")
        pid = cluster.processes[primary].pid
        await cluster.kill(primary)
        before = len(writer.acknowledged)
        await poll_until(lambda: writer.has_acknowledged(before + WRITE_COUNT), f"{WRITE_COUNT} writes after the crash")
    narrator.record(
        "node-lost",
        pid is not None and len(writer.acknowledged) >= before + WRITE_COUNT,
        f"Killed {primary} (process {pid}). {before} writes were acknowledged before the crash and "
        f"{len(writer.acknowledged) - before} after it, with a longest gap of {writer.longest_gap_s:.2f} s. "
        f"Writes with an unknown outcome: {len(writer.unknown)}.",
    )
    survivor = cluster.others(primary)[0]
    found = await cluster.read(survivor, CounterWriter.KEY, "strong")
    narrator.record(
        "nothing-lost",
        found is not None and writer.is_valid_final_value(int(found)),
        f"A strong read through {survivor} returns {found}. The last acknowledged write was {writer.acknowledged[-1]}.",
    )
    return primary


async def lose_majority(cluster: DemoCluster, narrator: Narrator, killed_node: str) -> tuple[str, str]:
    """Kill a second node, and check that the last node rejects strong writes but accepts eventual ones.

    Returns:
        The name of the surviving node, and the value of the strong write that it rejected.
    """
    narrator.begin_step("The majority is lost")
    second, survivor = cluster.others(killed_node)
    await cluster.failover_client.put("motto", "small steps", consistency="strong")
    await cluster.kill(second)
    narrator.explain(
        f"The demo kills {second} too. {survivor} cannot tell whether the other two are down or only unreachable. "
        "If it accepted a strong write now, that write could conflict with one that they accept."
    )
    rejection, rejected_value = await write_until_rejected(cluster, survivor, "motto")
    narrator.record(
        "refused",
        (rejection.status, rejection.outcome) == (503, "not-applied")
        and rejection.fields.get("needed", 0) >= 2
        and rejection.fields.get("got") == 1,
        f"Strong write through {survivor}: {rejection.status} {rejection.code}, "
        f"needed={rejection.fields.get('needed')}, got={rejection.fields.get('got')}, outcome: {rejection.outcome}.",
    )
    written = await cluster.clients[survivor].put("note", SURVIVOR_VALUE, consistency="eventual")
    read = await cluster.clients[survivor].get("note", consistency="eventual")
    narrator.record(
        "taken",
        written.level == "eventual" and read is not None and read.version == written.version,
        f"Eventual write through {survivor}: {describe_receipt(written.receipt)}.",
    )
    return survivor, rejected_value


async def write_until_rejected(cluster: DemoCluster, node: str, key: str) -> tuple[QuorumUnavailable, str]:
    """Send strong writes to a node without a majority until one is rejected, and return the error and that value.

    Until the node notices that its peers are down, a write may start and end with an unknown outcome. Such a write may
    be applied later, so every attempt uses a different value.
    """
    attempts = 0

    async def attempt() -> tuple[QuorumUnavailable, str] | None:
        nonlocal attempts
        attempts += 1
        value = f"attempt {attempts} without a majority"
        try:
            await cluster.clients[node].put(key, value, consistency="strong", timeout=NO_MAJORITY_TIMEOUT_S)
        except QuorumUnavailable as rejection:
            return rejection, value
        except OutcomeUnknown:
            pass
        return None

    return await poll_until(attempt, f"{node} to reject a strong write")


async def restart_nodes(cluster: DemoCluster, narrator: Narrator, survivor: str, rejected_value: str) -> None:
    """Restart the two killed nodes, and check that the rejected write was not applied and that strong writes work."""
    narrator.begin_step("The cluster recovers")
    restarted = cluster.others(survivor)
    narrator.explain(
        f"{' and '.join(restarted)} restart with their existing data directories. The rejected write must not appear. "
        "An earlier attempt may appear, if its outcome was reported as unknown."
    )
    started_s = narrator.elapsed_s
    await cluster.start(*restarted)
    await cluster.wait_ready(within_s=RECOVERY_TIMEOUT_S)
    current_value = await cluster.read(restarted[0], "motto", "strong")
    narrator.record(
        "not-applied",
        current_value is not None and current_value != rejected_value,
        f"A strong read through {restarted[0]} returns {current_value!r}, not the rejected value {rejected_value!r}.",
    )
    written = await cluster.clients[restarted[1]].put("motto", "great leaps", consistency="strong")
    narrator.record(
        "healed",
        written.level == "strong" and written.acks >= 2,
        f"Strong write through {restarted[1]}, {narrator.elapsed_s - started_s:.1f} s after the restart: "
        f"{describe_receipt(written.receipt)}.",
    )


async def wait_for_convergence(cluster: DemoCluster, narrator: Narrator) -> None:
    """Poll every node until all replicas of each demo key have the same version."""
    narrator.begin_step("The replicas converge")
    keys = ["greeting", "visits", "note", "motto", CounterWriter.KEY, *(f"seen/{name}" for name in cluster.names)]
    narrator.explain(
        "Two nodes missed writes while they were down, and the cluster repairs them automatically. The demo asks each "
        f"node which versions of {len(keys)} keys the three replicas have."
    )
    started_s = narrator.elapsed_s
    await wait_for_same_versions(cluster, keys)
    values = await cluster.read_on_all_nodes("note")
    narrator.record(
        "converged",
        values == {SURVIVOR_VALUE},
        f"After {narrator.elapsed_s - started_s:.1f} s, every node reports one version for each of the {len(keys)} "
        "keys. The eventual write that the surviving node accepted has reached all three replicas.",
    )


async def wait_for_same_versions(cluster: DemoCluster, keys: list[str]) -> None:
    """Wait until every node reports that all replicas have the same version of each key."""

    async def has_converged() -> bool | None:
        versions_by_key = [await _replica_versions(cluster, key) for key in keys]
        return all(len(versions) == 1 and None not in versions for versions in versions_by_key) or None

    await poll_until(has_converged, "all replicas to have the same versions", RECOVERY_TIMEOUT_S)


async def _replica_versions(cluster: DemoCluster, key: str) -> set[Any]:
    """Return all versions that any node reports for a key's replicas. None stands for a replica without the key."""
    versions = set()
    for name in cluster.names:
        query = {"key": key, "versions": "true"}
        replicas = (await cluster.nodes.get_json(PLACEMENT, query, only=cluster.urls[name]))["replicas"]
        versions |= {replica["version"] for replica in replicas}
        if len(replicas) != len(cluster.names):
            versions.add(None)
    return versions
