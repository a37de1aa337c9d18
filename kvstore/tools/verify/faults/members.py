"""Members that change, by the routes that an operator has: a node joins, leaves, or dies and is replaced.

Those that come and go are the cluster's guests, so that the other faults go on meanwhile with the victims that they
have drawn. An operator's request may fail for them; it is made again until the members are as they should be.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Mapping

from kvstore.errors import KvstoreError
from kvstore.tools.local.cluster import ClusterFailed
from kvstore.tools.verify.faults.fault import Fault

CHANGE_TIMEOUT_S = 180.0
"""A change takes a second or two, and waits for nodes that other faults have hurt."""
POLL_EVERY_S = 0.2
IDLE_STATES = frozenset({"none", "done", "aborted"})


class _MembershipFault(Fault):
    """It is over when begin() returns, and its members stay as they are until the next one."""

    max_duration_s = 1.0

    @property
    def _spare(self) -> str:
        return self._cluster.spares[0]

    async def observe(self) -> str | None:
        return self.evidence

    async def end(self) -> None:
        """Nothing is taken back."""

    async def _join(self, name: str) -> str:
        await self._cluster.start(name)
        return await self._change("join", {"name": name}, self._cluster.joined | {name})

    async def _leave(self, name: str) -> str:
        return await self._change("leave", {"name": name}, self._cluster.joined - {name})

    async def _change(self, step: str, body: Mapping[str, str], joined: set[str]) -> str:
        """Until just these guests are members; what was seen of it. Raises ClusterFailed."""
        cluster = self._cluster
        end_s = time.monotonic() + CHANGE_TIMEOUT_S
        status = "no node answered"
        if joined == cluster.joined:
            return "nothing had to change"
        for node in itertools.cycle(self._rng.sample(cluster.names, len(cluster.names))):
            try:
                progress, overview = (
                    await cluster.admin_request(node, "/progress"),
                    await cluster.admin_request(node, ""),
                )
                members = sorted(member["name"] for member in overview["members"])
                cluster.epoch = max(cluster.epoch, overview["epoch"])
                if progress["state"] not in IDLE_STATES or progress["epoch"] < cluster.epoch:
                    status = "; ".join([f"to {node} it is {progress['state']}", *progress["waits_for"]])
                elif set(members) == {*cluster.names, *joined}:
                    cluster.joined = joined
                    return f"the members were {'+'.join(members)} in epoch {cluster.epoch}"
                else:
                    status = await self._commit(node, step, body)
            except KvstoreError as error:
                status = str(error)
            if time.monotonic() > end_s:
                break
            await asyncio.sleep(POLL_EVERY_S)
        raise ClusterFailed(
            f"`{step} {' '.join(body.values())}` was not done within {CHANGE_TIMEOUT_S:.0f} s: {status}"
        )

    async def _commit(self, node: str, step: str, body: Mapping[str, str]) -> str:
        """Stages, looks and commits; how far that came. Raises KvstoreError."""
        plan = await self._cluster.admin_request(node, f"/{step}", body)
        if step == "leave" and not all(member["is_alive"] for member in plan["members"] if member["role"] == "leaves"):
            return "who leaves would be given up for dead, with the weak writes that only it has"
        await self._cluster.admin_request(node, "/commit", {"plan_id": plan["id"]})
        return "it was committed"


class JoinFault(_MembershipFault):
    """A node is admitted: a new one, or one that has left, on the folder that it had."""

    name = "join"

    def plan(self) -> str:
        return f"{self._spare} joins"

    async def begin(self) -> None:
        await self._leave(self._spare)
        self.evidence = await self._join(self._spare)


class LeaveFault(_MembershipFault):
    """A member hands on all that it has, and goes on running."""

    name = "leave"

    def plan(self) -> str:
        return f"{' or '.join(self._cluster.spares)} leaves"

    async def begin(self) -> None:
        name = min(self._cluster.joined, default=self._spare)
        self.description = f"{name} leaves"
        await self._join(name)
        self.evidence = await self._leave(name)


class ReplaceFault(_MembershipFault):
    """A member is killed and another takes its place; then the dead one wakes up, and must count for nothing."""

    name = "replace"
    loses_a_disk = True

    def plan(self) -> str:
        self._replacement = self._cluster.spares[1]
        return f"kill -9 {self._spare}, {self._replacement} replaces it, and it wakes up"

    async def begin(self) -> None:
        await self._cluster.start(self._replacement)
        await self._leave(self._replacement)
        await self._join(self._spare)
        await self._cluster.kill(self._spare)
        self.evidence = await self._change(
            "replace", {"old": self._spare, "new": self._replacement}, {self._replacement}
        )
        await self._cluster.start(self._spare)
