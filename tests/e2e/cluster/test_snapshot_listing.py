"""Tests the HTTP interface of listings that show one moment, on real nodes."""

import itertools
import json
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.support.cli_runner import Cli, run_cluster_commands
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client, HttpResponse, clients_for, wait_all_alive
from tests.support.tokens import ROOT_TOKEN, call_with_token

pytestmark = pytest.mark.extended
ACCOUNTS = 1_500
Query = dict[str, str | int]


def post(client: Client, path: str, operations: list[dict[str, Any]]) -> HttpResponse:
    body = json.dumps({"operations": operations}).encode()
    return client.call("POST", path, body, {"Content-Type": "application/json"})


def put_all(client: Client, keys: Sequence[str], value: str = "100") -> None:
    for start in range(0, len(keys), 500):
        puts = [{"op": "put", "key": key, "value": value} for key in keys[start : start + 500]]
        assert {result["status"] for result in post(client, "/v1/batch", puts).json()["results"]} == {200}


def remaining_pages(clients: Sequence[Client], query: Query, page: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the items of `page` and of all later pages, which the clients request in turn."""
    items = page["keys"]
    for client in itertools.cycle(clients):
        if "next" not in page:
            break
        response = client.page(**query, after=page["next"], snapshot=page["snapshot"])
        assert response.status == 200, response
        page = response.json()
        items += page["keys"]
    return items


def first_page(client: Client, query: Query) -> dict[str, Any]:
    response = client.page(**query, snapshot="true")
    assert response.status == 200, response
    return response.json()


@contextmanager
def writing(
    addresses: Sequence[str], steps: Sequence[Callable[[Client, random.Random], object]]
) -> Iterator[list[int]]:
    """Repeat each step in its own thread without a pause. Yield the numbers of finished steps."""
    stopped = threading.Event()
    done = [0] * len(steps)

    def repeat(number: int) -> None:
        chance = random.Random(number)
        with closing(Client(addresses[number % len(addresses)])) as client:
            while not stopped.is_set():
                steps[number](client, chance)
                done[number] += 1

    with ThreadPoolExecutor(len(steps)) as pool:
        writers = [pool.submit(repeat, number) for number in range(len(steps))]
        try:
            wait_until(lambda: all(done) or any(writer.done() for writer in writers), "the first writes")
            yield done
        finally:
            stopped.set()
    for writer in writers:
        writer.result()


def transfer(client: Client, chance: random.Random) -> None:
    source, target = (f"bank/{number:04}" for number in chance.sample(range(ACCOUNTS), 2))
    post(client, "/v1/txn", [{"op": "incr", "key": source, "by": -7}, {"op": "incr", "key": target, "by": 7}])


OTHER_WRITES: list[Callable[[Client, random.Random], object]] = [
    lambda client, chance: client.put(f"bank/x/{chance.randrange(50)}", b"0"),
    lambda client, chance: client.put(f"bank/x/{chance.randrange(50)}", b"0", consistency="weak"),
    lambda client, chance: client.put(f"bank/y/{chance.randrange(500)}", b"0", ttl="50ms"),
    lambda client, _: post(client, "/v1/batch", [{"op": "put", "key": f"bank/z/{n}", "value": "0"} for n in range(50)]),
    lambda client, _: client.call("DELETE", "/v1/kv?prefix=bank/z/"),
]


# Five nodes and thirteen clients without a pause need both cores.
FIVE_NODES = [pytest.param(5, down, marks=pytest.mark.alone) for down in ([], ["n2"])]


@pytest.mark.parametrize(("nodes", "down"), [(1, []), (3, []), (3, ["n3"]), *FIVE_NODES])
def test_concurrent_listings_show_whole_transfers_under_constant_writes(
    tmp_path: Path, nodes: int, down: list[str]
) -> None:
    with ClusterHarness(tmp_path, nodes) as cluster, clients_for(cluster) as clients:
        wait_all_alive(clients)
        put_all(clients["n1"], [f"bank/{number:04}" for number in range(ACCOUNTS)])
        cluster.kill(*down)
        addresses = [cluster.http_address(name) for name in cluster.others(*down)]

        def list_repeatedly(number: int) -> set[tuple[str, ...]]:
            query: Query = {"prefix": "bank/", "values": "true", "limit": 400, "timeout": "30s"}
            query["reverse"] = ("false", "true")[number % 2]
            own = [Client(address) for address in addresses]
            states = set()
            for turn in range(4):
                items = remaining_pages(own, query, first_page(own[(number + turn) % len(own)], query))
                balances = [item["value"] for item in items if item["key"].count("/") == 1]
                assert (len(balances), sum(map(int, balances))) == (ACCOUNTS, 100 * ACCOUNTS)
                states.add(tuple(balances))
            for client in own:
                client.close()
            return states

        with writing(addresses, [transfer] * 4 + OTHER_WRITES), ThreadPoolExecutor(4) as pool:
            assert all(len(states) > 1 for states in pool.map(list_repeatedly, range(4)))


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"reverse": "true"},
        {"delimiter": "/"},
        {"delimiter": "/", "reverse": "true"},
        {"start": "m/1", "end": "m/3"},
    ],
    ids=str,
)
def test_later_pages_show_the_moment_of_the_first(clients: dict[str, Client], options: Query) -> None:
    client = clients["n1"]
    put_all(client, [f"m/{folder}/{number}" for folder in range(5) for number in range(40)] + ["m/2", "m/z"])
    query: Query = {"prefix": "m/", "values": "true", **options}
    expected = client.page(**query, limit=1000).json()["keys"]
    query["limit"] = 3
    page = first_page(client, query)
    assert client.call("DELETE", "/v1/kv?prefix=m/").status == 200
    put_all(client, ["m/2/1", "m/2/new", "m/25/new"], "changed")
    assert remaining_pages(list(clients.values()), query, page) == expected


def test_count_adds_up_to_the_keys_of_one_moment(clients: dict[str, Client]) -> None:
    put_all(clients["n1"], [f"counted/{number}" for number in range(30)])
    assert clients["n1"].call("GET", "/v1/count?prefix=counted/&snapshot=true").json() == {"count": 30}
    first = clients["n1"].call("GET", "/v1/count?prefix=counted/&snapshot=true&limit=10").json()
    clients["n1"].call("DELETE", "/v1/kv?prefix=counted/")
    query = urlencode({"prefix": "counted/", "after": first["next"], "snapshot": first["snapshot"]})
    assert (first["count"], clients["n2"].call("GET", f"/v1/count?{query}").json()) == (10, {"count": 20})


def test_snapshot_is_gone_after_its_last_page_or_a_release(clients: dict[str, Client]) -> None:
    client = clients["n1"]
    put_all(client, ["gone/1", "gone/2"])
    query: Query = {"prefix": "gone/", "limit": 1}
    finished, released, other = (first_page(client, query) for _ in range(3))
    assert len(remaining_pages([client], query, finished)) == 2
    assert client.call("GET", f"/v1/count?prefix=gone/&release=true&snapshot={released['snapshot']}").status == 200
    for page in (finished, released):
        assert client.page(**query, after=page["next"], snapshot=page["snapshot"]).code == "snapshot-gone"
    assert client.page(prefix="another/", snapshot=other["snapshot"]).code == "snapshot-gone"


@pytest.mark.parametrize(
    "path",
    [
        "/v1/kv?snapshot=true&consistency=weak",
        "/v1/count?snapshot=true&consistency=eventual",
        "/v1/kv?snapshot=yes",
        "/v1/kv?snapshot=",
        "/v1/count?release=true",
        "/v1/count?release=true&snapshot=true",
    ],
)
def test_bad_snapshot_parameters_are_rejected(clients: dict[str, Client], path: str) -> None:
    assert clients["n1"].call("GET", path).code == "bad-parameter"


def test_listing_keeps_65_mib_of_deleted_values(clients: dict[str, Client]) -> None:
    client = clients["n1"]
    keys = [f"large/{number}" for number in range(65)]
    for key in keys:
        assert client.put(key, bytes(1 << 20), w=3).status == 200
    page = first_page(client, {"prefix": "large/", "limit": 1})
    for key in keys:
        assert client.delete(key, w=3).status == 200
    rest = client.page(prefix="large/", after=page["next"], snapshot=page["snapshot"]).json()
    assert [(item["key"], item["size"]) for item in page["keys"] + rest["keys"]] == [
        (key, 1 << 20) for key in sorted(keys)
    ]


def test_token_lists_only_the_readable_parts_of_the_range(tmp_path: Path) -> None:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(tmp_path, flags=["--root-token-file", str(tmp_path / "root")]) as cluster:
        as_root = partial(call_with_token, cluster, "n1", ROOT_TOKEN, "POST")
        keys = [f"t/{folder}/{number}" for folder in "abc" for number in range(2)]
        as_root("/v1/batch", operations=[{"op": "put", "key": key, "value": "old"} for key in keys])
        token = as_root("/v1/tokens", name="reader", allow=["read:t/a/", "read:t/c/"]).json()["token"]
        path = "/v1/kv?prefix=t/&values=true&limit=3"
        first = call_with_token(cluster, "n1", token, "GET", f"{path}&snapshot=true").json()
        as_root("/v1/batch", operations=[{"op": "put", "key": key, "value": "new"} for key in keys])
        path += f"&after={first['next']}&snapshot={first['snapshot']}"
        items = first["keys"] + call_with_token(cluster, "n2", token, "GET", path).json()["keys"]
    assert [(item["key"], item["value"]) for item in items] == [(key, "old") for key in keys if "/b/" not in key]


def test_listing_starts_again_after_a_membership_change(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster, closing(Client(cluster.http_address("n1"))) as client:
        put_all(client, ["moved/1", "moved/2"])
        query: Query = {"prefix": "moved/", "limit": 1}
        page = first_page(client, query)
        run_cluster_commands(Cli(cluster.endpoints), f"join {cluster.add()}", "commit")
        assert client.page(**query, after=page["next"], snapshot=page["snapshot"]).code == "snapshot-gone"
        assert len(remaining_pages([client], query, first_page(client, query))) == 2
