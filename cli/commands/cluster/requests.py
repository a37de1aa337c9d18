"""Whom to ask about a change of members, while any node may die, leave, or be behind.

Before each question the nodes say how they see their cluster: the endpoints, and the members that those name. Then the
one is asked that knows most. Only nodes of the same cluster count: from here a member's address may lead anywhere.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, TypeVar

import msgspec

from kvstore.api.paths import CLUSTER
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.responses import read
from kvstore.cli.commands.status import ANSWER_TIMEOUT_S, is_member
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError, NoNodeReachable, ReadFailed, Unavailable

CHANGE_TIMEOUT_S = 20.0
"""A node takes 15 s at most."""
STRAGGLERS_S = 0.3
"""How long the others are waited for once a member has answered."""
LOOKED_AT_MAX = 16
"""Members beside the endpoints, other ones each time: of a large cluster that is enough to find one that knows."""
ASKED_MAX = 3
"""Nodes that are asked one question: what the best three can't do, the others can't either."""

T = TypeVar("T")
Overview = Mapping[str, Any]


class Members:
    """The cluster that the endpoints lead to."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._newest: Overview = {}
        self._addresses: dict[str, str] = {}
        """By name: where a node has answered, or else where it is said to be."""
        self._views: dict[str, Overview] = {}
        """By address, of those who answered the last time."""

    async def get(self, path: str, kind: type[T], timeout_s: float = CHANGE_TIMEOUT_S) -> T:
        """What is shown there. Raises KvstoreError, CommandFailed."""
        return await self._ask("GET", path, b"", kind, timeout_s)

    async def post(self, path: str, kind: type[T], /, **fields: object) -> T:
        """The answer to these. They go to another node only where they surely were not applied. Raises the same."""
        return await self._ask("POST", path, msgspec.json.encode(fields), kind, CHANGE_TIMEOUT_S)

    async def have_reached(self, epoch: int) -> bool:
        """Whether all who answer, and take themselves for members, know that epoch."""
        await self._look_around()
        return all(view["epoch"] >= epoch for view in self._views.values() if is_member(view))

    async def _ask(self, method: str, path: str, body: bytes, kind: type[T], timeout_s: float) -> T:
        failures: list[KvstoreError] = []
        headers = {"Content-Type": "application/json"} if body else {}
        for address in await self._best():
            request = Request(method, path, headers=headers, body=body, only=address, is_timed=False)
            try:
                answer = await self._nodes.ask(request, timeout_s)
                return read(answer, lambda said: msgspec.json.decode(said.body, type=kind), is_read=request.is_read)
            except (Unavailable, NoNodeReachable, ReadFailed) as error:
                failures.append(error)
        raise next((error for error in failures if error.status is not None), failures[0])

    async def _best(self) -> list[str]:
        is_first = not self._newest
        failures = await self._look_around()
        if is_first and set(self._addresses.values()) - set(self._nodes.endpoints):
            failures = await self._look_around()
        if not self._views:
            raise _nobody(failures)
        able = [address for address, view in self._views.items() if "placement" in view]
        if not able:
            raise CommandFailed(
                "the nodes that answer run a version whose members are fixed; nothing was changed: upgrade them",
                ExitCode.CONDITION_FAILED,
            )
        return sorted(able, key=lambda address: _knowledge(self._views[address]), reverse=True)[:ASKED_MAX]

    async def _look_around(self) -> list[KvstoreError]:
        """Notes how the nodes see their cluster now. Returns why others did not say."""
        others = sorted(set(self._addresses.values()) - set(self._nodes.endpoints))
        addresses = [*self._nodes.endpoints, *self._nodes.random.sample(others, min(len(others), LOOKED_AT_MAX))]
        views: dict[str, Overview] = {}
        failures: list[KvstoreError] = []
        patience = asyncio.timeout(None)

        async def look(address: str) -> None:
            try:
                view = await self._nodes.look(CLUSTER, only=address, timeout_s=ANSWER_TIMEOUT_S)
            except KvstoreError as error:
                failures.append(error)
                return
            if isinstance(view, dict) and "cluster_id" in view and self._is_ours(view):
                views[address] = view
                if is_member(view) and patience.when() is None:
                    patience.reschedule(asyncio.get_running_loop().time() + STRAGGLERS_S)

        with suppress(TimeoutError):
            async with patience:
                await for_each_concurrently(addresses, look, len(addresses))
        self._note({address: views[address] for address in addresses if address in views})
        return failures

    def _note(self, views: dict[str, Overview]) -> None:
        if not views:
            self._views = {}
            return
        clusters = {view["cluster_id"]: address for address, view in views.items() if is_member(view)}
        if len(clusters) > 1:
            raise CommandFailed(
                f"{' and '.join(clusters.values())} are nodes of different clusters; nothing was changed: name those "
                "of one with --endpoints. A node that is to join is started with --join, on an empty folder",
                ExitCode.USAGE,
            )
        self._newest = max(filter(None, (*views.values(), self._newest)), key=_knowledge)
        self._views = {address: view for address, view in views.items() if self._is_ours(view)}
        known = self._addresses | {view["node"]: address for address, view in self._views.items()}
        told = {one["name"]: self._nodes.endpoint_at(one["http"]) for one in self._newest["members"] if one["http"]}
        self._addresses = told | {name: address for name, address in known.items() if address in self._nodes.endpoints}

    def _is_ours(self, view: Overview) -> bool:
        return not self._newest.get("epoch") or view["cluster_id"] == self._newest["cluster_id"]


def _knowledge(view: Overview) -> tuple[int, bool, int]:
    return view["epoch"], is_member(view), sum(member["state"] == "alive" for member in view["members"])


def _nobody(failures: list[KvstoreError]) -> KvstoreError:
    tried = [f"{address}: {why}" for error in failures for address, why in error.fields.get("tried", {}).items()]
    silence = NoNodeReachable(f"no node answers: {'; '.join(tried) or 'what listens there is none of this cluster'}")
    return next((error for error in failures if error.status is not None), silence)
