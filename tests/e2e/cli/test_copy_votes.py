"""A vote keeps its winner and its TTL through every kind of copy, and a restore rejects old fencing tokens."""

from datetime import datetime
from pathlib import Path
from secrets import token_hex

import pytest

import kvstore
from kvstore.cli.common.errors import ExitCode
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness

pytestmark = pytest.mark.cluster

MANY = 300
"""More than one page."""


@pytest.fixture
def copy(tmp_path: Path) -> Cli:
    return Cli([], {"XDG_STATE_HOME": str(tmp_path)})


def address_of(kind: str, request: pytest.FixtureRequest) -> str:
    if kind == "cluster":
        return ",".join(request.getfixturevalue("cluster3").endpoints)
    if kind == "etcd":
        return str(request.getfixturevalue("etcd").address)
    return f"{kind}:{request.getfixturevalue('tmp_path')}/{token_hex(4)}"


@pytest.mark.parametrize(
    "route",
    [
        "file backup file",
        *(
            pytest.param(route, marks=pytest.mark.extended)
            for route in ("file cluster", "cluster etcd", "etcd file", "etcd backup cluster", "cluster backup etcd")
        ),
    ],
)
def test_votes_under_the_prefix_are_copied(route: str, copy: Cli, request: pytest.FixtureRequest) -> None:
    addresses = [address_of(kind, request) for kind in route.split()]
    prefix = token_hex(4)
    with kvstore.connect(addresses[0], timeout=30) as source:
        source.vote(prefix, "ship", {"big": 10**30})
        source.vote(prefix[:-1], "outside")
        expires_at = source.vote(f"{prefix}/brief", "ship", ttl=600).expires_at
        for number in range(MANY):
            source.vote(f"{prefix}/{number}", "ship")
    for hop in range(1, len(addresses)):
        result = copy("copy", addresses[hop - 1], addresses[hop], "--prefix", prefix)
        assert result.code == ExitCode.DONE, result.err
    assert result.json()["votes"] == MANY + 2
    with kvstore.connect(addresses[-1], timeout=30) as target:
        decision = target.vote(prefix, "refund")
        assert (decision.winner, decision.value, decision.expires_at) == ("ship", {"big": 10**30}, None)
        assert target.vote_result(prefix[:-1]) is None
        copied_expiry = target.vote(f"{prefix}/brief", "refund").expires_at
    assert abs(datetime.fromisoformat(copied_expiry) - datetime.fromisoformat(expires_at)).total_seconds() < 5


def test_vote_that_the_target_has_decided_otherwise_fails_the_copy(copy: Cli, tmp_path: Path) -> None:
    source, target = (str(tmp_path / name) for name in ("a.db", "b.db"))
    for path, winner in ((source, "ship"), (target, "refund")):
        with kvstore.open(path) as store:
            store.vote("order", winner)
    result = copy("copy", source, target)
    assert (result.code, [*result.json()["vote_problems"]]) == (ExitCode.VIOLATION, ["order"])
    assert copy("copy", source, target, "--no-votes").code == ExitCode.DONE


@pytest.mark.extended
def test_votes_that_a_token_may_not_copy_fail_the_copy(copy: Cli, tmp_path: Path) -> None:
    (tmp_path / "root").write_text(root := token_hex(32))
    with ClusterHarness(tmp_path, 1, replicas=1, flags=["--root-token-file", str(tmp_path / "root")]) as cluster:
        admin, node = Cli(cluster.endpoints, {"KVSTORE_TOKEN": root}), cluster.endpoints[0]

        def exit_code(grants: str, *arguments: str) -> int:
            allowed = (f"--allow={grant}" for grant in grants.split())
            token = admin("token", "create", token_hex(4), *allowed).out.decode().strip()
            return copy("copy", *arguments, KVSTORE_TOKEN=token).code

        file = str(tmp_path / "app.db")
        assert exit_code("read", node, file) == ExitCode.DONE
        assert admin("vote", "shop/order", "ship").code == ExitCode.DONE
        assert exit_code("read:mail/ lock:mail/", node, file, "--prefix=mail/") == ExitCode.DONE
        assert exit_code("read:shop/ lock:shop/", node, file, "--prefix=shop/") == ExitCode.VIOLATION
        assert exit_code("read", node, file) == ExitCode.VIOLATION
        assert exit_code("read", node, file, "--no-votes") == ExitCode.DONE
        assert exit_code("read lock", node, file) == ExitCode.DONE
        assert exit_code("read write", file, node) == ExitCode.VIOLATION


@pytest.mark.parametrize("kind", ["file", pytest.param("cluster", marks=pytest.mark.extended)])
def test_restored_file_rejects_the_fencing_tokens_of_the_original(kind: str, copy: Cli, tmp_path: Path) -> None:
    backup = str(tmp_path / "monday.kvbackup")
    with kvstore.open(tmp_path / "app.db") as store:
        with store.lock("job") as lock:
            store.put("report", "done", fence=lock)
        assert copy("copy", str(tmp_path / "app.db"), backup).code == ExitCode.DONE
        with store.lock("job") as lock:
            stale = kvstore.Fence("job", lock.fence)

    def check(address: str) -> None:
        with kvstore.connect(address, timeout=30) as restored:
            with pytest.raises(kvstore.Fenced):
                restored.put("report", "stale", fence=stale)
            with restored.lock("job") as lock:
                restored.put("report", "new", fence=lock)

    if kind == "file":
        assert copy("copy", backup, f"file:{tmp_path}/new.db").code == ExitCode.DONE
        check(f"file:{tmp_path}/new.db")
    else:
        with ClusterHarness(tmp_path, 1, replicas=1) as cluster:
            assert Cli(cluster.endpoints)("restore", backup).code == ExitCode.DONE
            check(cluster.endpoints[0])
