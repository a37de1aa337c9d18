"""Fetches the statistics that `top` displays, and fails over to another node if the current one stops responding."""

from typing import TYPE_CHECKING

import msgspec

from kvstore.api.bodies.hot_keys import HotKeysReport
from kvstore.api.bodies.stats_report import StatsReport
from kvstore.api.paths import HOT_KEYS, STATS
from kvstore.cli.common.admin.client import QUERY_TIMEOUT_S, AdminClient, NodeFailure, all_failed_error
from kvstore.errors import KvstoreError, Unavailable

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes


class StatsSource:
    """Fetches cluster statistics from the configured endpoints, or from the other members that those endpoints list."""

    def __init__(self, nodes: Nodes, *, of_keys: bool = False) -> None:
        self._of_keys = of_keys
        self._nodes = nodes
        self._admin = AdminClient(nodes)
        self._addresses = list(nodes.endpoints)
        """All known addresses, in the order in which they are tried. An address that fails moves to the end."""

    async def fetch_report(self) -> StatsReport | HotKeysReport:
        """Return the statistics from the first node that provides them. Raises KvstoreError."""
        failures: dict[str, NodeFailure] = {}
        while address := next((address for address in self._addresses if address not in failures), None):
            try:
                report = await self._fetch_from(address)
            except KvstoreError as error:
                failures[address] = NodeFailure(address, error)
                continue
            self._addresses.sort(key=failures.__contains__)
            return report
        raise all_failed_error(list(failures.values()))

    async def _fetch_from(self, address: str) -> StatsReport | HotKeysReport:
        """Return one node's statistics report, and remember the members that the node lists. Raises KvstoreError."""
        overview = await self._admin.fetch_overview(address)
        self._addresses = list(dict.fromkeys([*self._addresses, *self._admin.member_endpoints(overview).values()]))
        if not overview.is_member:
            raise Unavailable("the node is not a member of a cluster")
        body = await self._nodes.get_json(HOT_KEYS if self._of_keys else STATS, only=address, timeout_s=QUERY_TIMEOUT_S)
        return msgspec.convert(body, HotKeysReport) if self._of_keys else msgspec.convert(body, StatsReport)
