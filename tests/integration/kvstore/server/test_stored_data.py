"""Tests the background count of a node's rows, in virtual time."""

from unittest.mock import patch

from kvstore.server.stats import stored_data
from kvstore.server.stats.stored_data import REST_S_MIN
from tests.specification.stores.targets import Node
from tests.specification.stores.virtual import VirtualEnvironment


def test_idle_node_counts_again_only_after_a_write_or_an_expiry() -> None:
    with VirtualEnvironment() as environment:
        node = Node(environment)
        db = node.connect()

        def keys_after(passes: float) -> float:
            environment.sleep(passes * REST_S_MIN)
            return node.metric('kvstore_usage_records{kind="keys"}')

        environment.run(db.put("expiring", b"", ttl=5 * REST_S_MIN))
        assert keys_after(2.5) == 1
        with patch.object(stored_data, "add_rows", wraps=stored_data.add_rows) as counting:
            assert keys_after(2) == 1
        assert not counting.called
        assert keys_after(2) == 0
        environment.run(db.put("new", b""))
        assert keys_after(2) == 1
