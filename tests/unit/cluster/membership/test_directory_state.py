"""Tests the stages of a data directory, and pins the entries that each transition stores."""

import pytest

from kvstore.cluster.membership.directory_state import DirectoryStage, DirectoryState
from kvstore.cluster.membership.topology import encode_topology, initial_topology
from kvstore.storage.engine import StorageBatch
from kvstore.storage.log_finding import LogState

TOPOLOGY = initial_topology("kvstore", {"n1": ("h", 1), "n2": ("h", 2), "n3": ("h", 3)}, {}, 3, 4)


def commit(metadata: dict[str, bytes], batch: StorageBatch) -> DirectoryState:
    """Apply a transition to the metadata, and return the state that the next start would load."""
    metadata.update(batch.metadata)
    for name in batch.drop_metadata:
        del metadata[name]
    return DirectoryState(metadata)


def test_directory_stays_new_until_its_first_check_has_passed() -> None:
    metadata: dict[str, bytes] = {}
    state = DirectoryState(metadata)
    stages = [state.stage]
    for commit_sequence in (0, 7):
        state = commit(metadata, state.begin_check(commit_sequence))
        stages.append(state.stage)
    state = commit(metadata, state.pass_check("here"))
    assert [*stages, state.stage] == [DirectoryStage[name] for name in ("UNUSED", "NEW", "NEW", "VERIFIED")]
    assert metadata == {"unverified_from": b"", "place": b"here"}


def test_commits_of_an_unverified_run_do_not_hide_a_loss() -> None:
    metadata = {"unverified_from": b""}
    state = commit(metadata, DirectoryState(metadata).begin_check(40))
    state = commit(metadata, state.begin_check(90))
    assert (state.stage, state.initial_sequence(95)) == (DirectoryStage.UNVERIFIED, 40)


def test_loss_of_commits_is_stored_until_a_recovery_has_finished() -> None:
    metadata = {"log_cut_short": b"cut", "log_in_doubt": b"torn"}
    state = DirectoryState(metadata)
    assert (state.log.state, state.loss_reason) == (LogState.LOST, "cut")
    state = commit(metadata, state.begin_check(5))
    assert metadata == {"log_cut_short": b"cut", "log_in_doubt": b"torn", "recovery": b"cut", "unverified_from": b"5"}
    state = commit(metadata, state.begin_recovery("a later cause"))
    state = commit(metadata, state.begin_check(9))
    assert (state.stage, state.loss_reason) == (DirectoryStage.RECOVERING, "a later cause")
    state = commit(metadata, state.finish_recovery())
    assert metadata == {"log_cut_short": b"", "recovery": b"", "unverified_from": b""}
    assert (state.stage, state.log.state, state.loss_reason) == (DirectoryStage.VERIFIED, LogState.INTACT, "")


def test_doubt_ends_only_in_the_batch_that_resolves_it() -> None:
    state = DirectoryState({"log_in_doubt": b"torn"})
    assert (state.log.state, state.loss_reason) == (LogState.IN_DOUBT, "")
    assert state.begin_check(5) == StorageBatch(metadata={"unverified_from": b"5"})
    assert state.pass_check("") == StorageBatch(metadata={"unverified_from": b""}, drop_metadata={"log_in_doubt"})
    assert state.begin_recovery("why") == StorageBatch(metadata={"recovery": b"why"}, drop_metadata={"log_in_doubt"})


@pytest.mark.parametrize(
    ("stored", "identity", "is_copy", "is_original", "trusted"),
    [
        (b"", "a", False, False, b"a"),
        (b"a", "", False, False, None),
        (b"a", "a", False, True, None),
        (b"a", "b", True, False, b"b a"),
        (b"b a", "b", False, False, None),
        (b"b a", "a", True, False, b"a b"),
    ],
)
def test_copy_is_recognized_until_it_is_trusted(
    stored: bytes, identity: str, is_copy: bool, is_original: bool, trusted: bytes | None
) -> None:
    state = DirectoryState({"place": stored})
    assert (state.is_copy(identity), state.is_original(identity)) == (is_copy, is_original)
    assert state.trust_copy(identity).metadata.get("place") == trusted


def test_converted_copy_forgets_the_losses_of_its_original() -> None:
    names = ("recovery", "log_cut_short", "log_in_doubt", "place", "informants")
    metadata = dict.fromkeys(names, b"old") | {"unverified_from": b"3", "member": b"n1"}
    state = commit(metadata, DirectoryState(metadata).convert_copy("copy", TOPOLOGY, ""))
    assert (state.stage, state.log.state, state.has_given_way) == (DirectoryStage.VERIFIED, LogState.INTACT, False)
    assert (state.node_name, state.cluster_name, state.is_copy("new")) == ("n1", "copy", False)


def test_membership_entries_keep_their_stored_names() -> None:
    state = DirectoryState({})
    owner = {"member": b"n2", "cluster": b"kvstore", "topology": encode_topology(TOPOLOGY)}
    assert state.admit("n2", "kvstore", TOPOLOGY).metadata == owner | {"peers": b"", "informants": b""}
    assert state.lose_votes().metadata == {"next_topology_forgotten": b"yes"}
    assert DirectoryState({"slot": b"3"}).is_removed_from(TOPOLOGY)
    assert not DirectoryState({"slot": b"0"}).is_removed_from(TOPOLOGY)
