"""Tests which node a client chooses after its weak increments and appends."""

from kvstore.backends.cluster.pool.recent_changes import KEYS_MAX, RecentChanges


async def test_only_the_latest_keys_lead_to_the_node_that_took_their_change() -> None:
    changes = RecentChanges()
    changes.note(["cart/ada/tea"], "n1")
    changes.note(["cart/bob/jam"], "n2")
    assert changes.endpoint_for_keys(["stock/tea", "cart/ada/tea"]) == "n1"
    assert [changes.endpoint_for_prefix(prefix) for prefix in ("cart/ada/", "cart/", "stock/")] == ["n1", "n2", None]

    changes.note(map(str, range(2 * KEYS_MAX)), "n3")
    assert [changes.endpoint_for_keys([key]) for key in ("cart/ada/tea", str(KEYS_MAX))] == [None, "n3"]
