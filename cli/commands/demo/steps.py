"""The acts of the demo, in their order.

Three nodes come up, and each of the three levels gives its receipt. Three candidates take part in a vote. Nodes are
killed: what goes on, what is refused, and how it heals. Last, a lock holder is paused past its lease, wakes up and
writes; the store refuses it.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from typing import TYPE_CHECKING, Any

from kvstore.api.paths import CLUSTER, PLACEMENT
from kvstore.cli.commands.demo.narrator import NotSeen, Stage, Story
from kvstore.errors import NotApplied, OutcomeUnknown, QuorumUnavailable
from kvstore.tools.local.cluster import HOST, plain_environment
from kvstore.tools.local.node_process import NodePlan, NodeProcess

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient
    from kvstore.values import Receipt, Value


async def cluster_comes_up(stage: Stage, story: Story) -> None:
    """Three processes, ready to answer."""
    story.chapter("A cluster")
    story.tell(
        f"Three processes start on this machine: {', '.join(stage.names)}. Each has a folder of its own and speaks "
        "plain HTTP, as if it stood on a machine of its own. Each keeps a copy of every key."
    )
    began = story.seconds
    await stage.start()
    await stage.wait_ready()
    ready_s = story.seconds - began

    async def all_see_all() -> list[int] | None:
        views = [await stage.nodes.get_json(CLUSTER, only=stage.urls[name]) for name in stage.names]
        alive = [sum(member["state"] in {"self", "alive"} for member in view["members"]) for view in views]
        return alive if min(alive) == len(stage.names) else None

    alive = await story.until(all_see_all, "each node to see all three")
    ports = ", ".join(str(node.plan.http_port) for node in stage.processes.values())
    story.see(
        "cluster",
        alive == [len(stage.names)] * len(stage.names),
        f"ready after {ready_s:.1f} s, on ports {ports}; each node sees {min(alive)} members alive",
    )


async def levels(stage: Stage, story: Story) -> None:
    """One write and one read at each level, each through another node where that matters."""
    story.chapter("Each request chooses how much agreement it pays for")
    story.tell("Every answer carries a receipt: the level it was given at, and which replicas stood behind it.")
    written = await stage.clients["n1"].put("greeting", "hello", consistency="strong")
    reads = [await stage.clients[name].get("greeting", consistency="strong") for name in stage.names]
    shown = [read for read in reads if read is not None and (read.version, read.text) == (written.version, "hello")]
    story.see(
        "strong",
        written.level == "strong" and written.acks >= 2 and len(shown) == len(stage.names),
        f"strong write through n1: {in_words(written.receipt)}. "
        f"Strong reads through {', '.join(stage.names)}: {len(shown)} of {len(stage.names)} show it",
    )

    client = stage.clients["n2"]
    written = await client.put("visits", "1", consistency="weak")

    async def read() -> Value | None:
        found = await client.get("visits", consistency="weak")
        return found if found is not None and found.version == written.version else None

    found = await story.until(read, "the weak write to be read")
    paid = [receipt.needed for receipt in (written.receipt, found.receipt) if receipt is not None]
    story.see(
        "weak",
        written.level == "weak" and found.text == "1" and paid == [1, 1],
        f"weak write through n2: {in_words(written.receipt)}. Weak read: {in_words(found.receipt)}",
    )

    all_written = [
        await stage.clients[name].put(f"seen/{name}", "was here", consistency="eventual") for name in stage.names
    ]
    story.see(
        "eventual",
        all(one.level == "eventual" and one.receipt is not None and one.receipt.needed == 1 for one in all_written),
        f"one eventual write through each node; the last: {in_words(all_written[-1].receipt)}",
    )


def in_words(receipt: Receipt | None) -> str:
    """A receipt for people."""
    if receipt is None:
        return "no receipt"
    kept = ", kept for the absent" if receipt.hinted else ""
    who = " and ".join(receipt.replicas) or "none"
    return f"{receipt.needed} of {receipt.n} replicas needed, {receipt.acks} answered ({who}){kept}"


CANDIDATES = ("anna", "ben", "chloe")


async def vote(stage: Stage, story: Story) -> None:
    """Exactly one wins, all are told the same, and so is who comes late."""
    story.chapter("A vote")
    story.tell(
        f"{', '.join(CANDIDATES)} propose themselves at the same moment, each through another node. Whoever has a "
        "majority of the replicas first has won, once and for ever."
    )
    clients = list(stage.clients.values())
    told = await asyncio.gather(
        *(client.vote("captain", candidate) for client, candidate in zip(clients, CANDIDATES, strict=True))
    )
    winners = {decision.winner for decision in told}
    story.see(
        "vote",
        len(winners) == 1 and winners <= set(CANDIDATES) and sum(decision.is_new for decision in told) <= 1,
        f"{' and '.join(sorted(winners))} won; told to "
        + ", ".join(f"{candidate}: {decision.winner}" for candidate, decision in zip(CANDIDATES, told, strict=True)),
    )
    late = await stage.clients["n3"].vote("captain", "dora")
    story.see(
        "vote-stands",
        {late.winner} == winners and not late.is_new,
        f"dora comes late, through n3, and is told: {late.winner}",
    )


PAUSE_S = 0.02
"""After a write that was not acknowledged, so that nobody spins while all nodes are away."""


class SteadyWriter:
    """The only writer of its key, one write at a time. An async context manager."""

    KEY = "counter"

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._over = asyncio.Event()
        self._task: asyncio.Task[None]
        self.acknowledged: list[int] = []
        self.unknown: list[int] = []
        """Those that may be applied, or not."""
        self.longest_wait_s = 0.0
        """From one acknowledged write to the next."""

    async def __aenter__(self) -> SteadyWriter:
        self._task = asyncio.get_running_loop().create_task(self._write())
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._over.set()
        if kind is not None:
            self._task.cancel()
        await asyncio.wait([self._task])
        if kind is None:
            self._task.result()

    async def has_acknowledged(self, count: int) -> bool | None:
        """True once so many writes were acknowledged, None before. Raises what ended the writer."""
        if self._task.done():
            self._task.result()
        return True if len(self.acknowledged) >= count else None

    def may_be_read(self, number: int) -> bool:
        """Whether a strong read after the last write may show this number: the last acknowledged, or an unknown one."""
        return number in self.acknowledged[-1:] or number in self.unknown

    async def _write(self) -> None:
        number = 0
        last_at = time.monotonic()
        while not self._over.is_set():
            number += 1
            try:
                await self._client.put(self.KEY, str(number), consistency="strong")
            except (OutcomeUnknown, NotApplied) as error:
                self.unknown += [number] if isinstance(error, OutcomeUnknown) else []
                await asyncio.sleep(PAUSE_S)
            else:
                self.acknowledged.append(number)
                self.longest_wait_s = max(self.longest_wait_s, time.monotonic() - last_at)
                last_at = time.monotonic()


WRITES = 25
"""Acknowledged before the kill, and again after it."""
READY_S = 30.0
"""For nodes to come back, on a busy machine."""
WITHOUT_MAJORITY_TIMEOUT_S = 2.0


async def node_killed(stage: Stage, story: Story) -> str:
    """The busiest node is killed while strong writes run; which one."""
    story.chapter("A node dies")
    victim = str((await stage.nodes.get_json(PLACEMENT, {"key": SteadyWriter.KEY}))["primary"])
    story.tell(
        f"A program counts up a number with strong writes, one after another. In the midst of it {victim}, through "
        "which all writes of this key go, gets kill -9: no goodbye, as when the power fails."
    )
    async with SteadyWriter(stage.everyone) as writer:
        await story.until(lambda: writer.has_acknowledged(WRITES), f"{WRITES} acknowledged writes")
        pid = stage.processes[victim].pid
        await stage.kill(victim)
        before = len(writer.acknowledged)
        await story.until(lambda: writer.has_acknowledged(before + WRITES), f"{WRITES} writes after the kill")
    story.see(
        "node-lost",
        pid is not None and len(writer.acknowledged) >= before + WRITES,
        f"{victim} (process {pid}) is gone; {before} writes were acknowledged before and "
        f"{len(writer.acknowledged) - before} after, with {writer.longest_wait_s:.2f} s between two of them at most. "
        f"{len(writer.unknown)} got no answer: the program was told that nobody knows whether it was applied",
    )
    survivor = stage.others(victim)[0]
    read = await stage.clients[survivor].get(SteadyWriter.KEY, consistency="strong")
    found = int(read.text) if read is not None else None
    story.see(
        "nothing-lost",
        found is not None and writer.may_be_read(found),
        f"a strong read through {survivor} shows {found}; the last acknowledged was {writer.acknowledged[-1]}",
    )
    return victim


async def majority_lost(stage: Stage, story: Story, dead: str) -> tuple[str, str]:
    """A second node is killed; the node that is left, and the text that it refused."""
    story.chapter("The majority is lost")
    second, alone = stage.others(dead)
    await stage.everyone.put("motto", "small steps", consistency="strong")
    await stage.kill(second)
    story.tell(
        f"{second} is killed, too. {alone} is alone and can't know whether the other two are dead or just can't be "
        "reached. A strong write that it took now could contradict one of theirs."
    )
    refused, text = await _refusal(stage, story, alone)
    story.see(
        "refused",
        (refused.status, refused.outcome) == (503, "not-applied")
        and refused.fields.get("needed", 0) >= 2
        and refused.fields.get("got") == 1,
        f"strong write through {alone}: {refused.status} {refused.code}, needed={refused.fields.get('needed')}, "
        f"got={refused.fields.get('got')}, outcome: {refused.outcome}",
    )
    taken = await stage.clients[alone].put("note", "from a lonely node", consistency="eventual")
    read = await stage.clients[alone].get("note", consistency="eventual")
    story.see(
        "taken",
        taken.level == "eventual" and read is not None and read.version == taken.version,
        f"eventual write through {alone}: {in_words(taken.receipt)}",
    )
    return alone, text


async def heal(stage: Stage, story: Story, alone: str, refused: str) -> None:
    """Both nodes come back on the folders that they left."""
    story.chapter("The cluster heals")
    back = stage.others(alone)
    story.tell(f"{' and '.join(back)} start again, on the folders that they left behind.")
    began = story.seconds
    await stage.start(*back)
    await stage.wait_ready(within_s=READY_S)
    before = await stage.clients[back[0]].get("motto", consistency="strong")
    shown = None if before is None else before.text
    story.see(
        "not-applied",
        shown is not None and shown != refused,
        f"a strong read through {back[0]} shows {shown!r}, not the refused {refused!r}",
    )
    written = await stage.clients[back[1]].put("motto", "great leaps", consistency="strong")
    story.see(
        "healed",
        written.level == "strong" and written.acks >= 2,
        f"strong write through {back[1]}, {story.seconds - began:.1f} s after: {in_words(written.receipt)}",
    )


async def convergence(stage: Stage, story: Story) -> None:
    """Each node is asked which version each replica holds of each key, until all say the same."""
    story.chapter("The replicas converge")
    keys = ["greeting", "visits", "note", "motto", SteadyWriter.KEY, *(f"seen/{name}" for name in stage.names)]
    story.tell(
        f"Two nodes were away while others wrote. Nobody repairs anything by hand. Each node is asked which versions "
        f"all three replicas hold of {len(keys)} keys."
    )
    began = story.seconds

    async def same_everywhere() -> list[str] | None:
        held = [await _held(stage, key) for key in keys]
        same = all(len(versions) == 1 and None not in versions for versions in held)
        return [str(versions.pop()) for versions in held] if same else None

    await story.until(same_everywhere, "all replicas to hold the same versions", READY_S)
    read = [await stage.clients[name].get("note", consistency="weak") for name in stage.names]
    texts = {value.text if value is not None else None for value in read}
    story.see(
        "converged",
        texts == {"from a lonely node"},
        f"{len(keys)} keys x 3 replicas, as told by each of the 3 nodes: one version per key, "
        f"{story.seconds - began:.1f} s after the question. What the lonely node took is on all three",
    )


async def _held(stage: Stage, key: str) -> set[Any]:
    """All versions that the nodes tell of the key's replicas; a replica without one is None."""
    versions = set()
    for name in stage.names:
        query = {"key": key, "versions": "true"}
        replicas = (await stage.nodes.get_json(PLACEMENT, query, only=stage.urls[name]))["replicas"]
        versions |= {replica["version"] for replica in replicas}
        if len(replicas) != len(stage.names):
            versions.add(None)
    return versions


async def _refusal(stage: Stage, story: Story, alone: str) -> tuple[QuorumUnavailable, str]:
    """The first refusal, and what it refused.

    Until the node has noticed that it is alone, a write may begin, and end unknown; such a one has another text.
    """
    attempts = 0

    async def attempt() -> tuple[QuorumUnavailable, str] | None:
        nonlocal attempts
        attempts += 1
        text = f"attempt {attempts} without a majority"
        try:
            await stage.clients[alone].put("motto", text, consistency="strong", timeout=WITHOUT_MAJORITY_TIMEOUT_S)
        except QuorumUnavailable as refused:
            return refused, text
        except OutcomeUnknown:
            pass
        return None

    return await story.until(attempt, f"{alone} to refuse a strong write")


LOCK = "report"
KEY = "report"
TTL_S = 2.0
"""The lease: short, because the story waits for its end."""
TAKE_OVER_S = 30.0
"""How long the successor waits in line."""


async def fencing(stage: Stage, story: Story) -> None:
    """A real process holds a lock, is stopped by the system, and goes on as if no time had passed."""
    story.chapter("A paused lock holder")
    story.tell(
        f"Process A, a program of its own, takes the lock {LOCK!r} for {TTL_S:g} s and is about to write. Then the "
        "system stops it (SIGSTOP), as a long pause or an overloaded machine would. It can't notice."
    )
    command = [sys.executable, "-P", "-m", "kvstore.cli.commands.demo.paused_holder"]
    command += [",".join(stage.urls.values()), LOCK, KEY, str(TTL_S)]
    holder = NodeProcess(NodePlan("process A", HOST, 0, stage.folder / "process-a", command, plain_environment()))
    await holder.start()
    try:
        await _succeeded(stage, story, holder)
    finally:
        holder.send_signal(signal.SIGKILL)
        await holder.wait_for_exit()


async def _succeeded(stage: Stage, story: Story, holder: NodeProcess) -> None:
    """B takes the lock over and writes; then A goes on."""

    async def told(event: str, stopped: bool) -> dict[str, Any] | None:
        return _told(holder, event) if _is_stopped(holder) is stopped else None

    first = await story.until(lambda: told("holds", stopped=True), "process A to hold the lock and to be stopped")
    story.tell(f"A holds it with fence {first['fence']} and is stopped now. Process B asks for the same lock.")
    asked = story.seconds
    lock = stage.everyone.lock(LOCK, ttl=TTL_S * 10, wait=TAKE_OVER_S, owner="process B")
    async with lock:
        written = await stage.everyone.put(KEY, "written by B", fence=lock)
        story.see(
            "taken-over",
            lock.fence > first["fence"] and _is_stopped(holder),
            f"B has it after {story.seconds - asked:.1f} s, under the higher fence {lock.fence}, and writes",
        )
        story.tell("A goes on (SIGCONT). By its own account it still holds the lock, and it writes.")
        holder.send_signal(signal.SIGCONT)
        last = await story.until(lambda: told("wrote", stopped=False), "process A to write")
        story.see(
            "fenced",
            (last.get("status"), last.get("code"), last.get("outcome")) == (412, "fenced", "not-applied"),
            f"A writes with fence {first['fence']}: {_outcome(last)}",
        )
        read = await stage.everyone.get(KEY, consistency="strong")
        story.see(
            "kept",
            read is not None and (read.text, read.version) == ("written by B", written.version),
            f"a strong read shows {read.text if read is not None else None!r}",
        )


def _told(holder: NodeProcess, event: str) -> dict[str, Any] | None:
    """What it has said of that event, if it has. Raises NotSeen when it has ended without a word of it."""
    told: dict[str, Any]
    for line in holder.log_tail().splitlines():
        if line.strip().startswith("{") and (told := json.loads(line))["event"] == event:
            return told
    if holder.pid is None:
        raise NotSeen(f"process A ended early; it wrote last:{holder.log_tail()}")
    return None


def _is_stopped(holder: NodeProcess) -> bool:
    """Whether it is stopped, by the word of the system."""
    if holder.pid is None:
        return False
    if not hasattr(os, "waitid"):  # macOS before Python 3.13
        state = subprocess.run(["ps", "-o", "stat=", "-p", str(holder.pid)], capture_output=True, check=False).stdout
        return state.strip().startswith(b"T")
    found = os.waitid(os.P_PID, holder.pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT)
    return found is not None and found.si_status == signal.SIGSTOP


def _outcome(told: dict[str, Any]) -> str:
    """What became of the write, for people."""
    if told.get("status") is None:
        return f"taken, version {told.get('version')}"
    return f"{told['status']} {told['code']}, outcome: {told['outcome']}; the key has seen fence {told.get('fence')}"
