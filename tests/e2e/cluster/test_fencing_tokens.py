"""Tests that a write with a stale fencing token is rejected, whatever has happened to the key in the meantime."""

import json
import os
import shutil
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import JSON, Client, HttpResponse, until_ok, wait_all_alive

LATER_MS = 600_000
"""A clock offset that makes existing tombstones old enough to be purged."""


@pytest.fixture(scope="module")
def cluster3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """Start three nodes that all read their wall clock offset from one file."""
    directory = tmp_path_factory.mktemp("fences")
    with ClusterHarness(directory, environment={"KVSTORE_TEST_CLOCK": str(directory / "clock")}) as cluster:
        yield cluster


@dataclass(frozen=True)
class Grants:
    """The fencing tokens of two consecutive grants of one lock. The first token is stale, and the second is current."""

    lock: str
    stale: int
    fresh: int

    def header(self, fence: int) -> dict[str, str]:
        return {"KV-Fence": f"{quote(self.lock, safe='')}={fence}"}


def grant_twice(client: Client, lock: str) -> Grants:
    path = f"/v1/locks/{quote(lock, safe='')}"
    fences = []
    for owner in ("first", "second"):
        granted = client.call("POST", path, json.dumps({"owner": owner, "ttl": "1h"}).encode(), JSON)
        assert granted.status == 201, granted
        fences.append(granted.json()["fence"])
        if owner == "first":
            released = client.call("DELETE", path, headers={"KV-Lock-Token": granted.json()["token"]})
            assert released.status == 200, released
    assert fences[0] < fences[1]
    return Grants(lock, *fences)


def batch_put(client: Client, key: str, grants: Grants, fence: int) -> dict[str, object]:
    operation = {"op": "put", "key": key, "value": "batch", "fence": grants.header(fence)["KV-Fence"]}
    response = client.call("POST", "/v1/batch", json.dumps({"operations": [operation]}).encode(), JSON)
    assert response.status == 200, response
    result: dict[str, object] = response.json()["results"][0]
    return result


def check_fenced(clients: dict[str, Client], key: str, grants: Grants) -> None:
    """Assert that every node rejects a put, a delete and a batch with the stale token, and the key is unchanged."""
    before = read_version(clients, key)
    for client in clients.values():
        header = grants.header(grants.stale)
        for rejected in (client.put(key, b"late", header), client.delete(key, header)):
            assert rejected.status == 412, rejected
            problem = rejected.json()
            assert (problem["code"], problem["outcome"]) == ("fenced", "not-applied")
            assert (problem["fence"], problem["version"]) == (grants.fresh, before)
        result = batch_put(client, key, grants, grants.stale)
        assert (result["status"], result["code"], result["fence"]) == (412, "fenced", grants.fresh)
    assert read_version(clients, key) == before


def read_version(clients: dict[str, Client], key: str) -> str | None:
    """Return the key's version from a strong read, or None if the key does not exist. Retry on errors."""
    responses: list[HttpResponse] = []

    def is_read() -> bool:
        responses.append(next(iter(clients.values())).get(key))
        return responses[-1].status in (200, 404)

    wait_until(is_read, f"{key} to be read")
    return responses[-1].version if responses[-1].status == 200 else None


def write_with_both_tokens(client: Client, key: str, grants: Grants) -> None:
    """Write the key with the first fencing token, and then with the second."""
    for fence in (grants.stale, grants.fresh):
        until_ok(lambda fence=fence: client.put(key, b"%d" % fence, grants.header(fence)))


def test_stale_fencing_token_is_rejected_through_every_node(clients: dict[str, Client]) -> None:
    grants = grant_twice(clients["n1"], "plain")
    write_with_both_tokens(clients["n2"], "plain/key", grants)
    check_fenced(clients, "plain/key", grants)
    for client in clients.values():
        assert client.put("plain/key", b"mine", grants.header(grants.fresh)).status == 200
        assert batch_put(client, "plain/key", grants, grants.fresh)["status"] == 200
        assert client.put("plain/other key", b"x", grants.header(grants.stale)).status == 200, "tokens are per key"
    assert clients["n3"].delete("plain/key", grants.header(grants.fresh)).status == 200
    check_fenced(clients, "plain/key", grants)


def test_key_tracks_fencing_tokens_separately_for_each_lock(clients: dict[str, Client]) -> None:
    first = grant_twice(clients["n1"], "one = 1, two")
    other = grant_twice(clients["n2"], "\U0001f512/other")
    write_with_both_tokens(clients["n1"], "both", first)
    assert clients["n2"].put("both", b"x", other.header(other.stale)).status == 200
    check_fenced(clients, "both", first)
    write_with_both_tokens(clients["n3"], "both", other)
    check_fenced(clients, "both", first)
    check_fenced(clients, "both", other)


@pytest.mark.extended
@pytest.mark.parametrize("level", ["strong", "weak", "eventual"])
@pytest.mark.parametrize("writer", ["n1", "n2", "n3"])
def test_unfenced_write_delete_or_expiry_keeps_the_fencing_token(
    clients: dict[str, Client], level: str, writer: str
) -> None:
    grants = grant_twice(clients["n1"], f"over/{level}/{writer}")
    key = f"over/{level}/{writer}"
    write_with_both_tokens(clients["n1"], key, grants)
    assert clients[writer].put(key, b"other", consistency=level).status == 200
    assert clients[writer].get(key).status == 200  # Only the writer's node sees a deferred write at once.
    check_fenced(clients, key, grants)
    assert clients[writer].delete(key, consistency=level).status == 200
    assert clients[writer].get(key).status == 404
    check_fenced(clients, key, grants)
    assert clients[writer].put(key, b"other", consistency=level, ttl="200ms").status == 200
    wait_until(lambda: clients[writer].get(key).status == 404, "the value to expire")
    check_fenced(clients, key, grants)


def test_fencing_token_that_was_never_granted_is_a_bad_request(clients: dict[str, Client]) -> None:
    grants = grant_twice(clients["n1"], "granted")
    for client in clients.values():
        for lock, fence in (("granted", grants.fresh + 1), ("granted", (1 << 63) - 1), ("never granted", 1)):
            response = client.put("granted/key", b"x", {"KV-Fence": f"{quote(lock)}={fence}"})
            assert (response.status, response.code, response.json()["outcome"]) == (400, "bad-fence", "not-applied")
    assert read_version(clients, "granted/key") is None
    assert clients["n1"].put("granted/key", b"x", grants.header(grants.stale)).status == 200


def test_internal_lock_keys_cannot_be_listed_or_read(clients: dict[str, Client]) -> None:
    grants = grant_twice(clients["n1"], "unseen")
    assert clients["n1"].put("unseen", b"x", grants.header(grants.fresh), w=3).status == 200
    for client in clients.values():
        for level in ("strong", "weak", "eventual"):
            keys = []
            after = ""
            while True:
                more = {"after": after} if after else {}
                page = client.page(limit=1000, consistency=level, values="true", **more).json()
                keys += [item["key"] for item in page["keys"]]
                after = page.get("next", "")
                if not after:
                    break
            assert "unseen" in keys
            assert not any("\0" in key for key in keys)
        for query in ("prefix=%00", "prefix=%00lock%2F", "after=%00"):
            assert client.call("GET", f"/v1/kv?{query}").status == 400
        assert client.call("GET", "/v1/kv/%00lock%2Funseen").status == 400


@pytest.mark.extended
def test_fencing_token_survives_a_crash_of_all_nodes(cluster3: ClusterHarness, clients: dict[str, Client]) -> None:
    grants = grant_twice(clients["n1"], "killed")
    write_with_both_tokens(clients["n1"], "killed/key", grants)
    write_with_both_tokens(clients["n1"], "killed/deleted", grants)
    assert clients["n2"].delete("killed/deleted").status == 200
    for client in clients.values():
        client.close()
    cluster3.kill(*cluster3.names)
    for name in cluster3.names:
        cluster3.spawn(name)
    cluster3.wait_ready()
    wait_all_alive(clients)
    check_fenced(clients, "killed/key", grants)
    check_fenced(clients, "killed/deleted", grants)


def fenced_rows(directory: Path, prefix: str) -> dict[str, bool]:
    """Return, for each key under the prefix in a node's database, whether its row stores fencing tokens."""
    with sqlite3.connect(f"file:{directory / 'kvstore.db'}?mode=ro", uri=True) as database:
        found = database.execute("SELECT key, fences IS NOT NULL FROM records").fetchall()
    database.close()
    return {key.decode(): bool(fenced) for key, fenced in found if key.startswith(prefix.encode())}


@pytest.mark.extended
def test_fencing_token_survives_tombstone_gc(cluster3: ClusterHarness, clients: dict[str, Client]) -> None:
    grants = grant_twice(clients["n1"], "purged")
    write_with_both_tokens(clients["n1"], "purged/key", grants)
    assert clients["n1"].put("purged/plain", b"x", w=3).status == 200
    for key in ("purged/key", "purged/plain"):
        assert clients["n1"].delete(key, w=3).status == 200
    set_clocks(cluster3, LATER_MS)
    for name in cluster3.names:
        wait_until(
            lambda name=name: fenced_rows(cluster3.data(name), "purged/") == {"purged/key": True},
            f"{name} to purge the tombstone that has no fencing token",
            120,
            0.5,
        )
    check_fenced(clients, "purged/key", grants)
    until_ok(lambda: clients["n2"].put("purged/key", b"mine", grants.header(grants.fresh)))


def set_clocks(cluster: ClusterHarness, offset_ms: int) -> None:
    """Set the wall clock offset of all nodes at the same moment."""
    file = cluster.directory / "clock"
    new = file.with_suffix(".new")
    new.write_text(str(offset_ms))
    os.replace(new, file)


@pytest.mark.extended
def test_fencing_token_survives_state_loss_on_one_of_its_two_replicas(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    """n3 misses the fenced write, and an unfenced weak write then reaches all nodes. n1 loses its data, and n2 crashes.

    The only remaining copy of the fencing token is the one that n1 has recovered.
    """
    grants = grant_twice(clients["n1"], "lost")
    key = "lost/key"
    assert clients["n1"].put(key, b"first", w=3).status == 200
    clients["n3"].close()
    cluster3.kill("n3")
    write_with_both_tokens(clients["n1"], key, grants)
    cluster3.restart("n3")
    wait_all_alive(clients)
    assert until_ok(lambda: clients["n1"].put(key, b"weak", consistency="weak", w=3)).status == 200
    clients["n1"].close()
    cluster3.kill("n1")
    shutil.rmtree(cluster3.data("n1"))
    cluster3.restart("n1")
    wait_all_alive(clients)
    clients["n2"].close()
    cluster3.kill("n2")
    survivors = {name: clients[name] for name in ("n1", "n3")}
    wait_until(lambda: survivors["n1"].states()["n2"] == "down", "n2 to be seen as down")
    check_fenced(survivors, key, grants)
    cluster3.restart("n2")
    wait_all_alive(clients)
    check_fenced(clients, key, grants)
