"""Whatever has happened to three members, the cluster serves, or `kvstore status` names a command that makes it serve.

The members are interchangeable, so the table has one cell for each combination of fates, in changing orders.
"""

import re
import shutil
import sqlite3
from contextlib import closing
from itertools import combinations_with_replacement
from pathlib import Path

import pytest

import kvstore
from kvstore.cluster.membership.directory_state import PEERS
from kvstore.cluster.membership.remembered_peers import PERSIST_AFTER_COMMITS, RememberedPeers
from kvstore.storage.sqlite.data_directory import LOG_IN_DOUBT_MARKER
from tests.e2e.cluster.test_forced_recovery import TOKEN, cluster_with_tokens, is_listening
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until

INTACT, RESTARTED, DOWN, EMPTY, MOVED, IN_DOUBT, REVERTED = FATES = (
    "intact", "restarted", "down", "empty", "moved", "in_doubt", "reverted"
)  # fmt: skip
QUICK_CELLS = ({INTACT, DOWN, MOVED},)
WRITES_PER_ROUND = 60
"""Many more commits than a start makes, so that a reverted member stays behind what its peers remember of it."""


def cells():
    for number, fates in enumerate(combinations_with_replacement(FATES, 3)):
        if set(fates) != {DOWN}:
            rotated = fates[number % 3 :] + fates[: number % 3]
            marks = () if set(fates) in QUICK_CELLS else pytest.mark.extended
            yield pytest.param(rotated, id="-".join(rotated), marks=marks)


def must_serve_by_itself(fates) -> bool:
    """Return True if a majority knows that it has lost nothing, or if all members are there to verify each other."""
    return fates.count(INTACT) + fates.count(RESTARTED) >= 2 or set(fates) <= {INTACT, RESTARTED, MOVED, IN_DOUBT}


class History:
    """Writes rounds of puts and deletes, and remembers what the store held after each round."""

    def __init__(self, cluster: ClusterHarness) -> None:
        self._cluster = cluster
        self.states: list[dict[str, str]] = [{}]

    def write_round(self, members: list[str]) -> None:
        number, state = len(self.states), dict(self.states[-1])
        with kvstore.connect(self._cluster.url(members[0]), token=TOKEN, timeout=30) as db:
            for key in ("overwritten", *(f"{number}/{index}" for index in range(WRITES_PER_ROUND))):
                state[key] = f"round {number}"
                db.put(key, state[key], w=len(members))
            if state.pop(f"{number - 1}/0", None):
                db.delete(f"{number - 1}/0", w=len(members))
        self.states.append(state)


def snapshot(cluster: ClusterHarness, name: str) -> dict[Path, bytes]:
    cluster.pause(name)
    wait_until(lambda: is_paused(cluster.pid(name)), f"{name} to pause")
    files = {path: path.read_bytes() for path in cluster.data(name).iterdir()}
    cluster.resume(name)
    return files


def is_paused(pid: int) -> bool:
    return all(
        path.read_text().rpartition(")")[2].split()[0] == "T" for path in Path(f"/proc/{pid}").glob("task/*/stat")
    )


def query(cluster: ClusterHarness, name: str, statement: str):
    with closing(sqlite3.connect(f"file:{cluster.data(name) / 'kvstore.db'}?mode=ro", uri=True)) as database:
        return database.execute(statement).fetchone()[0]


def wait_until_peers_remember(cluster: ClusterHarness, name: str) -> None:
    """Wait until the peers have stored how far a member has come, which they do about once a second."""
    commits = query(cluster, name, "SELECT commit_sequence FROM folder") - PERSIST_AFTER_COMMITS

    def remembers(peer: str) -> bool:
        stored = RememberedPeers(query(cluster, peer, f"SELECT value FROM facts WHERE name = '{PEERS}'"))
        return stored.commit_sequences().get(cluster.names.index(name), 0) >= commits

    wait_until(lambda: all(map(remembers, cluster.others(name))), f"the peers to store the commit count of {name}")


def bring_about(cluster: ClusterHarness, fates: dict[str, str]) -> dict[str, str]:
    """Give each member its fate, each at another point of the history. Return the newest state that still runs."""
    history, snapshots, rounds_held = History(cluster), {}, {}
    history.write_round(cluster.names)
    for name in (name for name, fate in fates.items() if fate == REVERTED):
        snapshots |= snapshot(cluster, name)
        rounds_held[name] = len(history.states) - 1
        history.write_round(cluster.names)
        wait_until_peers_remember(cluster, name)
    stopped = sorted((name for name in fates if fates[name] != INTACT), key=lambda name: FATES.index(fates[name]))
    for name in sorted(stopped, key=lambda name: fates[name] == DOWN)[:1]:  # This member misses the last round.
        cluster.kill(name)
        rounds_held.setdefault(name, len(history.states) - 1)
        history.write_round(cluster.others(name))
    cluster.kill(*stopped)

    for path, content in snapshots.items():
        path.write_bytes(content)
    for name in stopped:
        data = cluster.data(name)
        if fates[name] == EMPTY:
            shutil.rmtree(data)
        elif fates[name] == MOVED:
            shutil.copytree(data.rename(data.with_suffix(".old")), data)
        elif fates[name] == IN_DOUBT:
            (data / LOG_IN_DOUBT_MARKER).write_text("its last transaction is torn")
    for name in stopped:
        if fates[name] != DOWN:
            cluster.spawn(name)
    with_data = (name for name, fate in fates.items() if fate not in (DOWN, EMPTY))
    return history.states[max((rounds_held.get(name, len(history.states) - 1) for name in with_data), default=0)]


def contents(cluster: ClusterHarness, name: str) -> dict[str, str] | None:
    """Return what strong reads at this member show, or None if it does not serve strong reads and writes."""
    if cluster.unready_reason(name) is not None:
        return None
    try:
        with kvstore.connect(cluster.url(name), token=TOKEN, timeout=2) as db:
            db.put("probe", name)
            return {entry.key: entry.text for entry in db.list("", values=True) if entry.key != "probe"}
    except kvstore.Unavailable, kvstore.OutcomeUnknown:
        return None


def follow_advice(cli: Cli) -> None:
    """Run the command that `status` names, if it names one, and then the command that confirms it."""
    if named := re.search(r"run `kvstore (cluster \w+)` to continue", cli("status").err):
        preview = cli(*named[1].split())
        if confirmation := re.search(r"Otherwise run: kvstore (.*)", preview.err):
            result = cli(*confirmation[1].split())
            # The members may have verified each other, or found a loss, since the preview.
            assert result.code == 0 or re.search("is not needed|Preview out of date", result.err), result.err


@pytest.mark.extended
@pytest.mark.timeout(180)
@pytest.mark.parametrize("fates", list(cells()))
def test_cluster_serves_or_status_names_a_command_that_makes_it_serve(tmp_path: Path, fates) -> None:
    with cluster_with_tokens(tmp_path, 3) as cluster:
        by_name = dict(zip(cluster.names, fates, strict=True))
        expected = bring_about(cluster, by_name)
        running = [name for name in cluster.names if by_name[name] != DOWN]
        wait_until(lambda: all(is_listening(cluster, name) for name in running), "the nodes to respond")
        cli = Cli(cluster.endpoints, {"KVSTORE_TOKEN": TOKEN})
        if set(fates) == {DOWN, EMPTY}:  # New data directories alone found a cluster only with every member.
            wait_until(lambda: "Start every member" in cli("status").err, "the way out")
            for name in cluster.others(*running):
                shutil.rmtree(cluster.data(name))
                cluster.spawn(name)

        def serves() -> bool:
            if all(contents(cluster, name) == expected for name in running):
                return True
            if not must_serve_by_itself(fates):
                follow_advice(cli)
            return False

        wait_until(serves, "every running member to serve the newest writes that any of them had", timeout_s=90)
