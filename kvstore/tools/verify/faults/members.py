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

CHANGED_WITHIN_S = 180.0
"""A change takes a second or two, and waits for nodes that other faults have hurt."""
ASK_EVERY_S = 0.2
AT_REST = frozenset({"none", "done", "aborted"})


class _Change(Fault):
    """It is over when begin() returns, and its members stay as they are until the next one."""

    longest_s = 1.0

    @property
    def _guest(self) -> str:
        return self._cluster.guests[0]

    async def look(self) -> str | None:
        return self.seen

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
        end_s = time.monotonic() + CHANGED_WITHIN_S
        why = "no node answered"
        if joined == cluster.joined:
            return "nothing had to change"
        for asked in itertools.cycle(self._dice.sample(cluster.names, len(cluster.names))):
            try:
                progress, overview = await cluster.operate(asked, "/progress"), await cluster.operate(asked, "")
                members = sorted(member["name"] for member in overview["members"])
                cluster.epoch = max(cluster.epoch, overview["epoch"])
                if progress["state"] not in AT_REST or progress["epoch"] < cluster.epoch:
                    why = "; ".join([f"to {asked} it is {progress['state']}", *progress["waits_for"]])
                elif set(members) == {*cluster.names, *joined}:
                    cluster.joined = joined
                    return f"the members were {'+'.join(members)} in epoch {cluster.epoch}"
                else:
                    why = await self._commit(asked, step, body)
            except KvstoreError as error:
                why = str(error)
            if time.monotonic() > end_s:
                break
            await asyncio.sleep(ASK_EVERY_S)
        raise ClusterFailed(f"`{step} {' '.join(body.values())}` was not done within {CHANGED_WITHIN_S:.0f} s: {why}")

    async def _commit(self, asked: str, step: str, body: Mapping[str, str]) -> str:
        """Stages, looks and commits; how far that came. Raises KvstoreError."""
        plan = await self._cluster.operate(asked, f"/{step}", body)
        if step == "leave" and not all(one["is_alive"] for one in plan["members"] if one["role"] == "leaves"):
            return "who leaves would be given up for dead, with the weak writes that only it has"
        await self._cluster.operate(asked, "/commit", {"plan_id": plan["id"]})
        return "it was committed"


class Join(_Change):
    """A node is admitted: a new one, or one that has left, on the folder that it had."""

    name = "join"

    def draw(self) -> str:
        return f"{self._guest} joins"

    async def begin(self) -> None:
        await self._leave(self._guest)
        self.seen = await self._join(self._guest)


class Leave(_Change):
    """A member hands on all that it has, and goes on running."""

    name = "leave"

    def draw(self) -> str:
        return f"{' or '.join(self._cluster.guests)} leaves"

    async def begin(self) -> None:
        name = min(self._cluster.joined, default=self._guest)
        self.says = f"{name} leaves"
        await self._join(name)
        self.seen = await self._leave(name)


class Replace(_Change):
    """A member is killed and another takes its place; then the dead one wakes up, and must count for nothing."""

    name = "replace"
    loses_a_disk = True

    def draw(self) -> str:
        self._heir = self._cluster.guests[1]
        return f"kill -9 {self._guest}, {self._heir} replaces it, and it wakes up"

    async def begin(self) -> None:
        await self._cluster.start(self._heir)
        await self._leave(self._heir)
        await self._join(self._guest)
        await self._cluster.kill(self._guest)
        self.seen = await self._change("replace", {"old": self._guest, "new": self._heir}, {self._heir})
        await self._cluster.start(self._guest)
