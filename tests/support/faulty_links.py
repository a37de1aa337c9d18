"""A cluster whose peer connections go through proxies, so that tests can partition or degrade the network.

The proxies come from kvstore.tools.local.links. They run on an event loop in a background thread.
"""

import asyncio
import threading
from collections.abc import Iterable
from typing import Any

from kvstore.api.parsers.addresses import parse_address
from kvstore.tools.local import links as proxies
from tests.support.cluster_harness import ClusterHarness
from tests.support.ports import BLOCK


class ProxiedCluster(ClusterHarness):
    """A cluster with a proxy in front of each peer port. The test's thread may change the links at any time."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.proxies = proxies.LinkProxies(
            {
                name: proxies.ProxyAddresses(
                    parse_address(self.peer_address(name)), parse_address(self.listen_address(name))
                )
                for name in self.names
            }
        )

    def start(self) -> None:
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self.proxies.start(), self._loop).result(10)
        super().start()

    def close(self) -> None:
        super().close()
        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(self.proxies.close(), self._loop).result(10)
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()

    def cut(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        """Partition the network between two groups of nodes, in both directions."""
        self._on_loop(self.proxies.cut, list(sources), list(targets))

    def cut_one_way(self, source: str, target: str) -> None:
        """Block connections from `source` to `target`. Requests from `target`, and their replies, still get through."""
        self._on_loop(self.proxies.cut_pairs, [(source, target)])

    def change(self, pairs: Iterable[proxies.Link], **conditions: Any) -> None:
        """Set network conditions, such as `delay_s`, on the links between these pairs of nodes."""
        self._on_loop(lambda: self.proxies.change(pairs, **conditions))

    def heal(self) -> None:
        """Remove all partitions and other network faults."""
        self._on_loop(self.proxies.heal)

    def listen_address(self, name: str) -> str:
        """Return the HOST:PORT on which the node itself listens for peers, behind its proxy."""
        return f"127.0.0.1:{self._ports.base + 3 * BLOCK // 4 + self.names.index(name)}"

    def _arguments(self, name: str) -> list[str]:
        return [*super()._arguments(name), "--peer-listen", self.listen_address(name)]

    def _on_loop(self, function: Any, *arguments: Any) -> None:
        done = threading.Event()
        self._loop.call_soon_threadsafe(lambda: (function(*arguments), done.set()))
        assert done.wait(10), "the proxies' loop is stuck"
