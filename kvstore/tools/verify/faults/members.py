"""Faults that change the membership through the admin API: a node joins, leaves, or dies and is replaced.

Only extra nodes join and leave, so the nodes that other faults target always remain members. Those other faults can
make an admin request fail, so each request is retried until the membership is as intended.
"""

import asyncio
import itertools
import time
from collections.abc import Mapping

from kvstore.errors import KvstoreError
from kvstore.tools.local.cluster import ClusterFailed
from kvstore.tools.verify.faults.fault import Fault

CHANGE_TIMEOUT_S = 180.0
"""The time limit for one membership change. A change takes a second or two, but must wait for nodes that are down."""
POLL_EVERY_S = 0.2
"""The interval at which the progress of a membership change is polled."""
IDLE_STATES = frozenset({"none", "done", "aborted"})
"""The states reported by /v1/cluster/progress when no membership change is running."""


class _MembershipFault(Fault):
    """Base class of the injected faults that add, remove or replace a member.

    `begin` carries out the whole membership change, and nothing undoes it when the fault ends.
    """

    max_duration_s = 1.0

    @property
    def _spare(self) -> str:
        return self._cluster.spares[0]

    async def observe(self) -> str | None:
        return self.evidence

    async def _join(self, name: str) -> str:
        await self._cluster.start(name)
        return await self._change("join", {"name": name}, self._cluster.joined | {name})

    async def _leave(self, name: str) -> str:
        return await self._change("leave", {"name": name}, self._cluster.joined - {name})

    async def _change(self, step: str, body: Mapping[str, str], joined: set[str]) -> str:
        """Request a membership change, and retry until the members are the permanent nodes plus those in `joined`.

        Return a description of the new membership. Raise ClusterFailed on timeout.
        """
        cluster = self._cluster
        end_s = time.monotonic() + CHANGE_TIMEOUT_S
        status = "no node responded"
        if joined == cluster.joined:
            return "the membership was already as intended"
        for node in itertools.cycle(self._rng.sample(cluster.names, len(cluster.names))):
            try:
                progress = await cluster.admin_request(node, "/progress")
                overview = await cluster.admin_request(node, "")
                members = sorted(member["name"] for member in overview["members"])
                cluster.epoch = max(cluster.epoch, overview["epoch"])
                if progress["state"] not in IDLE_STATES or progress["epoch"] < cluster.epoch:
                    status = "; ".join([f"{node} reports the state {progress['state']}", *progress["waits_for"]])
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
            f"the membership change `{step} {' '.join(body.values())}` did not finish within "
            f"{CHANGE_TIMEOUT_S:.0f} s: {status}"
        )

    async def _commit(self, node: str, step: str, body: Mapping[str, str]) -> str:
        """Stage a membership change and commit it if it is safe. Return a status message, or raise KvstoreError."""
        plan = await self._cluster.admin_request(node, f"/{step}", body)
        if step == "leave" and not all(member["is_alive"] for member in plan["members"] if member["role"] == "leaves"):
            return "the leaving node appears to be down, and removing it would lose weak writes that only it has"
        await self._cluster.admin_request(node, "/commit", {"plan_id": plan["id"]})
        return "the change was committed"


class JoinFault(_MembershipFault):
    """Adds a node to the cluster: either a new node, or one that left earlier and still has its data directory."""

    name = "join"

    def plan(self) -> str:
        return f"{self._spare} joins"

    async def begin(self) -> None:
        await self._leave(self._spare)
        self.evidence = await self._join(self._spare)


class LeaveFault(_MembershipFault):
    """Removes a member gracefully. The node hands over its data and keeps running."""

    name = "leave"

    def plan(self) -> str:
        return f"{' or '.join(self._cluster.spares)} leaves"

    async def begin(self) -> None:
        name = min(self._cluster.joined, default=self._spare)
        self.description = f"{name} leaves"
        await self._join(name)
        self.evidence = await self._leave(name)


class ReplaceFault(_MembershipFault):
    """Kills a member, replaces it with another node, and restarts the old node, which the cluster must then ignore."""

    name = "replace"
    loses_a_disk = True

    def plan(self) -> str:
        self._replacement = self._cluster.spares[1]
        return f"kill -9 {self._spare}, replace it with {self._replacement}, then restart {self._spare}"

    async def begin(self) -> None:
        await self._cluster.start(self._replacement)
        await self._leave(self._replacement)
        await self._join(self._spare)
        await self._cluster.kill(self._spare)
        self._cluster.on_disk_loss(self._spare)
        body = {"old": self._spare, "new": self._replacement}
        self.evidence = await self._change("replace", body, {self._replacement})
        await self._cluster.start(self._spare)
