import pytest

from kvstore.cluster.membership.machines import shared_machine_warnings


@pytest.mark.parametrize(
    ("hosts", "shared"),
    [
        ("10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.3", "2 of 3 partitions have several replicas on one of 10.0.0.3,"),
        ("db DB. db db", "3 of 3 partitions have several replicas on one of db,"),
        ("127.0.0.2 127.0.0.3 localhost [::1]", "one of 127.0.0.1,"),
        ("127.0.0.1 localhost [::1] 127.0.0.1", None),
        ("10.0.0.1 10.0.0.1 10.0.0.2 10.0.0.3", None),
    ],
)
def test_warning_names_the_machines_with_several_replicas_of_a_partition(hosts: str, shared: str | None) -> None:
    peers = {node_id: f"{host}:{7101 + node_id}" for node_id, host in enumerate(hosts.split())}

    warnings = shared_machine_warnings(peers, [(0, 2, 3), (1, 2, 3), (0, 2)])

    assert [shared in warning for warning in warnings] == ([True] if shared else [])
