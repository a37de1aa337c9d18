"""Tests that no acknowledged write is lost when nodes are killed, one at a time or all at once."""

import pytest

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import LEVELS, Client, until_ok, wait_all_alive
from tests.support.tiers import quick_first
from tests.support.write_stream import WriteStream, check_strong, check_weak


@pytest.mark.extended
@pytest.mark.parametrize("victim", ["n1", "n2", "n3"])
def test_strong_requests_succeed_while_one_of_three_nodes_is_down(
    cluster3: ClusterHarness, clients: dict[str, Client], victim: str
) -> None:
    keys = [f"one-dies/{victim}/{number}" for number in range(20)]  # Their primary is n1.
    for key in keys:
        assert clients[victim].put(key, b"before").status == 200
    clients[victim].close()
    cluster3.kill(victim)
    survivors = cluster3.others(victim)
    for number, key in enumerate(keys):
        writer, reader = (clients[survivors[(number + offset) % 2]] for offset in (0, 1))
        assert until_ok(lambda reader=reader, key=key: reader.get(key)).body == b"before"
        until_ok(lambda writer=writer, key=key: writer.put(key, b"after"))
        assert until_ok(lambda reader=reader, key=key: reader.get(key)).body == b"after"
    cluster3.restart(victim)
    for key in keys:
        assert until_ok(lambda key=key: clients[victim].get(key)).body == b"after"
    wait_all_alive(clients)


@pytest.mark.extended
def test_no_write_at_any_level_is_lost_when_nodes_crash_one_at_a_time(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    addresses = [cluster3.http_address(name) for name in cluster3.names]
    streams = {
        level: WriteStream(
            addresses, [f"rounds/{level}/{number}" for number in range(3)], paced=False, consistency=level
        )
        for level in LEVELS
    }
    with streams["strong"], streams["weak"], streams["eventual"]:
        for victim in (*cluster3.names, *cluster3.names):
            for stream in streams.values():
                stream.wait_acknowledged(5)
            cluster3.kill(victim)
            for stream in streams.values():
                stream.wait_acknowledged(5)
            cluster3.restart(victim)
    for level, stream in streams.items():
        for history in stream.histories.values():
            for client in clients.values():
                (check_strong if level == "strong" else check_weak)(client, history)


@pytest.mark.extended
def test_mixed_levels_on_one_key_keep_the_newest_write_when_nodes_crash(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    addresses = [cluster3.http_address(name) for name in cluster3.names]
    streams = [WriteStream(addresses, ["mixed/key"], paced=False, consistency=level) for level in LEVELS]
    with streams[0], streams[1], streams[2]:
        for victim in cluster3.names:
            for stream in streams:
                stream.wait_acknowledged(5)
            cluster3.kill(victim)
            cluster3.restart(victim)
    histories = [stream.histories["mixed/key"] for stream in streams]
    assert not [response for history in histories for response in history.unexpected]
    newest = max(history.newest for history in histories)
    wait_until(
        lambda: clients["n1"].get("mixed/key", consistency="weak", r="all").version >= newest,
        "the newest acknowledged version, which may have to be re-proposed",
    )


@pytest.mark.parametrize("attempt", quick_first(1, range(3)))
def test_no_strong_write_is_lost_when_all_nodes_crash_at_once(
    cluster3: ClusterHarness, clients: dict[str, Client], attempt: int
) -> None:
    addresses = [cluster3.http_address(name) for name in cluster3.names]
    with WriteStream(addresses, [f"all-die/{attempt}/{number}" for number in range(12)], paced=False) as stream:
        stream.wait_acknowledged(10)
        cluster3.kill(*cluster3.names)
    for name in cluster3.names:
        cluster3.spawn(name)
    cluster3.wait_ready()
    for history in stream.histories.values():
        assert history.last is not None
        for client in clients.values():
            check_strong(client, history)
    wait_all_alive(clients)
