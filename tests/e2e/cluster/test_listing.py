"""Tests that listings are complete, sorted and consistent with strong reads, also during writes and node failures."""

import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import LEVELS, Client, NoResponse, wait_all_alive
from tests.support.tiers import quick_first

UNUSUAL_KEYS = ["%", "%41", "_", "__", "A", "AB", "a", "ab", "aB", "a/b", "a//b", "ä", "ÿ", "\u07ff", "\uffff",
                "\U0010ffff", "\U0010ffff\U0010ffff", "+", " ", "a b", "\n", "\x7f", "..", "~"]  # fmt: skip


def list_keys(client: Client, prefix: str, **query: str | int) -> list[str]:
    """Return all keys under the prefix, following the pages of the listing."""
    keys: list[str] = []
    parameters: dict[str, str | int] = {"prefix": prefix, **query}
    while True:
        response = client.page(**parameters)
        assert response.status == 200, response
        page = response.json()
        keys += [entry["key"] for entry in page["keys"]]
        if "next" not in page:
            return keys
        parameters["after"] = page["next"]


@pytest.fixture(scope="module")
def unusual_keys(cluster3: ClusterHarness) -> list[str]:
    client = Client(cluster3.http_address("n1"))
    for key in UNUSUAL_KEYS:
        assert client.put(f"odd/{key}", key.encode(), w=3).status == 200
    return sorted(UNUSUAL_KEYS, key=str.encode)


@pytest.mark.parametrize("level", quick_first(1, LEVELS))
@pytest.mark.parametrize("prefix", ["", "%", "_", "A", "a", "a/", "ä", "\uffff", "\U0010ffff", "aB", "none", "\x7f"])
def test_prefix_matches_bytes_without_wildcards_or_case_folding(
    clients: dict[str, Client], unusual_keys: list[str], prefix: str, level: str
) -> None:
    expected = [f"odd/{key}" for key in unusual_keys if key.startswith(prefix)]
    for client in clients.values():
        assert list_keys(client, f"odd/{prefix}", consistency=level) == expected


@pytest.mark.parametrize("level", quick_first(1, LEVELS))
@pytest.mark.parametrize("limit", [1, 2, 5, len(UNUSUAL_KEYS), len(UNUSUAL_KEYS) + 1])
def test_pages_have_no_gaps_or_duplicates(
    clients: dict[str, Client], unusual_keys: list[str], limit: int, level: str
) -> None:
    expected = [f"odd/{key}" for key in unusual_keys]
    assert list_keys(clients["n2"], "odd/", limit=limit, consistency=level) == expected
    assert list_keys(clients["n3"], "odd/", limit=limit, consistency=level, values="true") == expected


def test_listing_includes_values_only_on_request(clients: dict[str, Client]) -> None:
    written = clients["n1"].put("valued/text", "ü".encode())
    clients["n1"].put("valued/bytes", b"\xff\x00")
    clients["n1"].put("valued/none", b"")
    entries = clients["n2"].page(prefix="valued/", values="true").json()["keys"]
    assert [entry.get("value") for entry in entries] == [None, "", "ü"]
    assert entries[0]["value_base64"] == "/wA="
    assert (entries[2]["version"], entries[2]["size"]) == (written.version, 2)
    assert "value" not in clients["n2"].page(prefix="valued/").json()["keys"][2]


@pytest.mark.extended
def test_listing_with_large_values_returns_every_key(clients: dict[str, Client]) -> None:
    for number in range(12):
        assert clients["n1"].put(f"large/{number:02}", bytes(1 << 20)).status == 200
    keys = [f"large/{number:02}" for number in range(12)]
    assert list_keys(clients["n2"], "large/", values="true") == keys
    assert list_keys(clients["n2"], "large/", values="true", limit=1) == keys
    assert list_keys(clients["n3"], "large/") == keys


class Churn:
    """Writer threads that keep creating and deleting their own keys, and track which keys certainly exist."""

    WRITERS = 4
    PAUSE_S = 0.01
    """Without a pause, the writers leave so many tombstones that each listing takes longer than the one before."""

    def __init__(self, cluster: ClusterHarness, prefix: str, names: list[str]) -> None:
        self._cluster = cluster
        self._prefix = prefix
        self._names = names
        self._stopped = threading.Event()
        self._lock = threading.Lock()
        self.present: set[str] = set()
        """The keys whose put was acknowledged and whose delete has not started."""
        self.deleted: set[str] = set()
        """The keys whose delete was acknowledged. A deleted key is never written again."""
        self._pool = ThreadPoolExecutor(self.WRITERS)
        self._running = [self._pool.submit(self._run, number) for number in range(self.WRITERS)]

    def snapshot(self) -> tuple[set[str], set[str]]:
        """Return copies of the sets of present and deleted keys."""
        with self._lock:
            return set(self.present), set(self.deleted)

    def stop(self) -> None:
        """Stop the writers, and raise any exception from their threads."""
        self._stopped.set()
        for future in self._running:
            future.result()
        self._pool.shutdown()

    def _run(self, writer: int) -> None:
        client = Client(self._cluster.http_address(self._names[writer % len(self._names)]))
        own_keys: list[str] = []
        for number in itertools.count():
            if self._stopped.wait(self.PAUSE_S):
                return
            key = f"{self._prefix}{number % 7}/{writer}/{number}"
            if self._succeeds(lambda key=key: client.put(key, b"x").status):
                own_keys.append(key)
                with self._lock:
                    self.present.add(key)
            if len(own_keys) > 10:
                key = own_keys.pop(number % 10)
                with self._lock:
                    self.present.discard(key)
                if self._succeeds(lambda key=key: client.delete(key).status):
                    with self._lock:
                        self.deleted.add(key)

    @staticmethod
    def _succeeds(send: object) -> bool:
        try:
            status = send()
        except NoResponse:
            return False
        assert status in {200, 503, 504}
        return bool(status == 200)


def check_listing(client: Client, churn: Churn, prefix: str, limit: int) -> None:
    """Assert that a listing has each key that existed throughout it exactly once, and no key deleted before it."""
    present, deleted = churn.snapshot()
    keys = list_keys(client, prefix, limit=limit)
    still_present, _ = churn.snapshot()
    assert keys == sorted(set(keys), key=str.encode)
    missing = (present & still_present) - set(keys)
    assert not missing, sorted(missing)
    assert not deleted.intersection(keys)


@pytest.mark.extended
def test_strong_listing_is_correct_during_concurrent_writes(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    churn = Churn(cluster3, "churn/", cluster3.names)
    wait_until(lambda: len(churn.deleted) > 20, "the first deletions")
    for step in range(36):
        check_listing(list(clients.values())[step % 3], churn, "churn/", (3, 10, 1000)[step % 3])
    churn.stop()
    check_listing(clients["n1"], churn, "churn/", 10)


@pytest.mark.extended
def test_strong_listings_and_reads_never_go_back_during_weak_writes(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    stopped = threading.Event()

    def write(number: int) -> None:
        client = Client(cluster3.http_address(cluster3.names[number % 3]))
        level = ("weak", "strong")[number % 2]
        while not stopped.is_set():
            assert client.put("pair/key", level.encode(), consistency=level).status == 200

    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write, number) for number in range(4)]
        try:
            seen = ""
            for step in range(400):
                client = clients[cluster3.names[step % 3]]
                if step % 2:
                    version = client.get("pair/key").version if seen else ""
                else:
                    entries = client.page(prefix="pair/").json()["keys"]
                    version = entries[0]["version"] if entries else ""
                assert version >= seen, (step, version, seen)
                seen = version
        finally:
            stopped.set()
        for future in writers:
            future.result()


@pytest.mark.extended
def test_listings_succeed_while_one_node_is_paused_or_down(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    for number in range(30):
        assert clients["n1"].put(f"survive/{number:02}", b"x").status == 200
    keys = [f"survive/{number:02}" for number in range(30)]
    cluster3.pause("n2")
    for client in (clients["n1"], clients["n3"]):  # The failure detector has not noticed the pause yet.
        assert list_keys(client, "survive/", limit=7, timeout="3s") == keys
    wait_until(lambda: clients["n1"].states()["n2"] != "alive", "n2 to be suspected")
    assert clients["n1"].delete("survive/00").status == 200
    assert list_keys(clients["n3"], "survive/", timeout="3s") == keys[1:]
    cluster3.resume("n2")
    wait_all_alive(clients)
    assert list_keys(clients["n2"], "survive/") == keys[1:]
    clients["n3"].close()
    cluster3.kill("n3")
    for client in (clients["n1"], clients["n2"]):
        assert list_keys(client, "survive/", limit=7, timeout="3s") == keys[1:]
    assert clients["n1"].delete("survive/01").status == 200
    cluster3.restart("n3")
    wait_all_alive(clients)
    assert list_keys(clients["n3"], "survive/") == keys[2:]


@pytest.mark.extended
def test_strong_listings_and_reads_never_go_back_after_a_weak_write_to_a_minority(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    assert clients["n1"].put("minority/key", b"settled", w=3).status == 200
    for name in ("n2", "n3"):
        clients[name].close()
        cluster3.pause(name)
    wait_until(lambda: "alive" not in clients["n1"].states().values(), "n1 to suspect both peers")
    assert clients["n1"].put("minority/key", b"on n1 only", consistency="weak").status == 200
    for name in ("n2", "n3"):
        cluster3.kill(name)  # This also discards the unread messages in the node's sockets.
        cluster3.spawn(name)
    cluster3.wait_ready()
    wait_all_alive(clients)
    seen = ""
    for step in range(20):
        client = clients[cluster3.names[step % 3]]
        if step % 2:
            version = client.get("minority/key").version
        else:
            version = client.page(prefix="minority/").json()["keys"][0]["version"]
        assert version >= seen, step
        seen = version


@pytest.fixture
def cluster5(tmp_path: Path) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path, 5, replicas=5) as cluster:
        yield cluster


@pytest.mark.extended
def test_listings_are_correct_with_one_of_five_nodes_down_and_one_paused(cluster5: ClusterHarness) -> None:
    client = Client(cluster5.http_address("n1"))
    churn = Churn(cluster5, "five/", ["n1", "n3", "n5"])
    wait_until(lambda: len(churn.deleted) > 10, "the first deletions")
    cluster5.kill("n2")
    cluster5.pause("n4")
    for step in range(12):
        check_listing(client, churn, "five/", (5, 1000)[step % 2])
    churn.stop()
    check_listing(client, churn, "five/", 10)
    cluster5.resume("n4")
