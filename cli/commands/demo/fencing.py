"""The step of the demo in which a lock holder is paused beyond its lease and the store rejects its late write."""

import json
import os
import signal
import sys
from typing import Any

from kvstore.cli.commands.demo.cluster import DemoCluster
from kvstore.cli.commands.demo.narrator import DemoAborted, Narrator, poll_until
from kvstore.tools.local.cluster import HOST, plain_environment
from kvstore.tools.local.node_process import NodePlan, NodeProcess

LOCK = "report"
KEY = "report"
TTL_S = 2.0
"""The lease time of the lock that the demo's paused process holds.

It is short because the demo has to wait for the lease to expire.
"""
TAKEOVER_TIMEOUT_S = 30.0
"""How long the second client waits for the lock. It allows for a busy machine."""


async def fence_paused_holder(cluster: DemoCluster, narrator: Narrator) -> None:
    """Start a process that pauses while it holds a lock, and check that its write is rejected after it resumes."""
    narrator.begin_step("A paused lock holder is fenced off")
    narrator.explain(
        f"Process A acquires the lock {LOCK!r} with a {TTL_S:g} s lease. Just before it writes, it is paused with "
        "SIGSTOP, which simulates a long garbage collection or an overloaded machine. A does not notice the pause."
    )
    command = [sys.executable, "-P", "-m", "kvstore.cli.commands.demo.paused_holder"]
    command += [",".join(cluster.urls.values()), LOCK, KEY, str(TTL_S)]
    holder = NodeProcess(NodePlan("process A", HOST, 0, cluster.directory / "process-a", command, plain_environment()))
    await holder.start()
    try:
        await _take_over_lock(cluster, narrator, holder)
    finally:
        holder.send_signal(signal.SIGKILL)
        await holder.wait_for_exit()


async def _take_over_lock(cluster: DemoCluster, narrator: Narrator, holder: NodeProcess) -> None:
    """Acquire the expired lock of the demo's paused process, and write the key that the lock protects.

    Then resume the paused process, and check that its late write is rejected.
    """

    async def event_in_state(name: str, stopped: bool) -> dict[str, Any] | None:
        return _find_event(holder, name) if _is_stopped(holder) is stopped else None

    acquired = await poll_until(
        lambda: event_in_state("holds", stopped=True), "process A to acquire the lock and pause"
    )
    narrator.explain(f"A has fencing token {acquired['fence']} and is now paused. Process B requests the same lock.")
    requested_s = narrator.elapsed_s
    lock = cluster.failover_client.lock(LOCK, ttl=TTL_S * 10, wait=TAKEOVER_TIMEOUT_S, owner="process B")
    async with lock:
        written = await cluster.failover_client.put(KEY, "written by B", fence=lock)
        narrator.record(
            "taken-over",
            lock.fence > acquired["fence"] and _is_stopped(holder),
            f"B gets the lock after {narrator.elapsed_s - requested_s:.1f} s, with the higher fencing token "
            f"{lock.fence}, and writes the key.",
        )
        narrator.explain("A resumes (SIGCONT). It believes that it still holds the lock, and writes the same key.")
        holder.send_signal(signal.SIGCONT)
        late_write = await poll_until(lambda: event_in_state("wrote", stopped=False), "process A to write")
        narrator.record(
            "fenced",
            (late_write.get("status"), late_write.get("code"), late_write.get("outcome"))
            == (412, "fenced", "not-applied"),
            f"A's write with token {acquired['fence']}: {_describe_write(late_write)}.",
        )
        read = await cluster.failover_client.get(KEY, consistency="strong")
        narrator.record(
            "kept",
            read is not None and (read.text, read.version) == ("written by B", written.version),
            f"A strong read returns {read.text if read is not None else None!r}.",
        )


def _find_event(holder: NodeProcess, name: str) -> dict[str, Any] | None:
    """Return the named JSON event from the lock holder's output, or None if the holder has not printed it yet.

    Raises DemoAborted if the holder has exited without printing the event.
    """
    event: dict[str, Any]
    for line in holder.log_tail().splitlines():
        if line.strip().startswith("{") and (event := json.loads(line))["event"] == name:
            return event
    if holder.pid is None:
        raise DemoAborted(f"process A exited early; its last output was:{holder.log_tail()}")
    return None


def _is_stopped(holder: NodeProcess) -> bool:
    """Return whether the operating system reports that the process is paused by SIGSTOP."""
    if holder.pid is None:
        return False
    status = os.waitid(os.P_PID, holder.pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT)
    return status is not None and status.si_status == signal.SIGSTOP


def _describe_write(event: dict[str, Any]) -> str:
    """Describe the outcome of the late write by the demo's paused lock holder, given the JSON event that it printed."""
    if event.get("status") is None:
        return f"accepted as version {event.get('version')}"
    return (
        f"{event['status']} {event['code']}, outcome: {event['outcome']}; the key has seen token {event.get('fence')}"
    )
