"""Where `top` gets its reports: from one node for as long as that answers, then from any other that it knows of."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from kvstore.api.paths import CLUSTER, STATS
from kvstore.api.stats_report import Report
from kvstore.cli.commands.status import ANSWER_TIMEOUT_S, Sighting, is_member, nobody_among
from kvstore.cluster.protocol.versions import SNAPSHOT_PROTOCOL
from kvstore.errors import KvstoreError, NotAllowed

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes


class Source:
    """The endpoints, and the members that they have named."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._addresses = list(nodes.endpoints)

    async def report(self) -> Report:
        """Of the first node that gives one. Raises NoNodeReachable or NotAllowed."""
        failed: dict[str, Sighting] = {}
        while address := next((one for one in self._addresses if one not in failed), None):
            try:
                report = await self._ask(address)
            except KvstoreError as error:
                why = error.fields.get("tried", {}).get(address) or error.detail
                failed[address] = Sighting(address, {}, why, error if isinstance(error, NotAllowed) else None)
                continue
            if isinstance(report, Report):
                self._addresses.sort(key=failed.__contains__)
                return report
            failed[address] = Sighting(address, {}, report)
        raise nobody_among(list(failed.values()))

    async def _ask(self, address: str) -> Report | str:
        """Its report, or why it has none."""
        overview = await self._nodes.look(CLUSTER, only=address, timeout_s=ANSWER_TIMEOUT_S)
        members = overview.get("members", ())
        named = [self._nodes.endpoint_at(member["http"]) for member in members if member.get("http")]
        self._addresses = list(dict.fromkeys([*self._addresses, *named]))
        if not is_member(overview):
            return "it is no member of a cluster"
        if any(member["state"] == "self" and member.get("protocol", 0) < SNAPSHOT_PROTOCOL for member in members):
            return "its version tells no figures; upgrade it"
        return msgspec.convert(await self._nodes.look(STATS, only=address, timeout_s=ANSWER_TIMEOUT_S), Report)
