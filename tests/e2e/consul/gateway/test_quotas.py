"""Tests sessions and locks while the quota of the application's keys is full."""

import pytest


@pytest.mark.extended
def test_lock_changes_hands_although_its_history_has_filled_the_quota(gateway, client, folder):
    key = f"{folder}leader"
    client.put(key, "a")
    client.set_policy(folder, keep_versions=50, keys_max=1, bytes_max=1)
    first, second = gateway.new_session(TTL="60s"), gateway.new_session(TTL="60s", LockDelay="1s")
    assert gateway.put(f"kv/{key}?acquire={first}", "a")
    assert gateway.send("PUT", f"kv/{key}?acquire={first}", "b").status == 413
    assert gateway.put(f"kv/{key}?release={first}", "a")
    assert gateway.put(f"kv/{key}?acquire={second}", "b")
    assert gateway.put(f"session/renew/{second}")
    assert gateway.put(f"session/destroy/{second}")
    assert "Session" not in gateway.entry(key)
    client.remove_policy(folder)
