"""Variants of the product without one rule each, and the scenario that must notice it."""

from collections.abc import Callable
from typing import Any, NamedTuple
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.cluster.identity import stored_identity
from kvstore.cluster.identity.settings import IdentitySettings
from kvstore.cluster.identity.survey import ClusterSurvey
from kvstore.cluster.link import dialler_handshake, incoming
from kvstore.cluster.membership.directory_state import DirectoryState
from kvstore.cluster.membership.founding import ClusterClaim, FoundingCheck, are_separate
from kvstore.cluster.recovery.startup_check import StartupCheck
from kvstore.storage.engine import StorageBatch
from tests.simulation.founding import scenarios
from tests.simulation.founding.world import SECOND_CLUSTER, Scenario


class Mutant(NamedTuple):
    scenario: Scenario
    violation: str
    """A part of the message with which the scenario must fail."""
    patches: list[Any]


def _wrap(owner: type, name: str, wrapper: Callable[..., Any]) -> list[Any]:
    """Return a patch that replaces a method with `wrapper`, whose first argument is the original method."""
    original = getattr(owner, name)
    return [patch.object(owner, name, lambda *arguments: wrapper(original, *arguments))]


def _skips_members_whose_failure_has(text: str) -> list[Any]:
    def awaited(original: Any, check: FoundingCheck, *arguments: Any) -> dict[str, str]:
        return {name: reason for name, reason in original(check, *arguments).items() if text not in reason}

    return _wrap(FoundingCheck, "awaited", awaited)


def _waits_beside_verified_peer(original: Any, survey: ClusterSurvey) -> str | None:
    with patch.object(survey._startup_check, "has_verified_peer", False):
        return original(survey)


def _knows_only_itself(original: Any, survey: ClusterSurvey) -> dict[int, int]:
    return {node_id: crc for node_id, crc in original(survey).items() if node_id == survey._state.node_id}


def _gives_way_only_to_listed_nodes(original: Any, check: FoundingCheck, own: ClusterClaim, listed: Any) -> str | None:
    return original(check, own, listed) if set(listed).intersection(check.separate_nodes(own)) else None


def _gives_way_with_data(original: Any, check: FoundingCheck, own: ClusterClaim, listed: Any) -> str | None:
    with patch.object(check, "_own_cluster", lambda _: []):
        return original(check, replace(own, has_data=False), listed)


MUTANTS = {
    "founds-without-an-absent-member": Mutant(
        scenarios.listed_member_never_starts, SECOND_CLUSTER, _skips_members_whose_failure_has("no valid answer")
    ),
    "founds-beside-a-silent-survivor": Mutant(
        scenarios.majority_is_wiped, SECOND_CLUSTER, _skips_members_whose_failure_has("no valid answer")
    ),
    "takes-a-wrong-secret-for-an-answer": Mutant(
        scenarios.wiped_majority_has_wrong_secret, SECOND_CLUSTER, _skips_members_whose_failure_has("cluster secret")
    ),
    "accepts-any-secret": Mutant(
        scenarios.wiped_majority_has_wrong_secret,
        "a node with a wrong secret was accepted",
        [patch.object(module, "find_proven_secret", lambda *_: b"") for module in (dialler_handshake, incoming)],
    ),
    "ignores-a-claim-of-its-own-cluster": Mutant(
        scenarios.survivor_answers_but_cannot_connect,
        SECOND_CLUSTER,
        _skips_members_whose_failure_has("the cluster exists already"),
    ),
    "ignores-a-cluster-with-other-members": Mutant(
        scenarios.member_list_is_extended,
        SECOND_CLUSTER,
        [patch.object(FoundingCheck, "record", lambda *_: None), *_skips_members_whose_failure_has("other settings")],
    ),
    "confirms-a-founder-while-it-waits": Mutant(
        scenarios.only_one_new_node_hears_of_the_cluster,
        SECOND_CLUSTER,
        [patch.object(StartupCheck, "may_confirm", lambda *_: True)],
    ),
    "confirms-nobody-while-it-waits": Mutant(
        scenarios.survivor_restarts_beside_wiped_majority,
        "does not recover",
        [patch.object(StartupCheck, "may_confirm", lambda check, _: check.hold_reason() is None)],
    ),
    "waits-beside-a-verified-peer": Mutant(
        scenarios.crash_interrupts_founding,
        "did not finish",
        _wrap(ClusterSurvey, "_founding_wait", _waits_beside_verified_peer),
    ),
    "inherits-no-directories": Mutant(
        scenarios.all_but_one_are_replaced_in_turn,
        "kept apart",
        [patch.object(FoundingCheck, "with_inherited", lambda _, known: known)],
    ),
    "trusts-the-cluster-id": Mutant(
        scenarios.split_with_data_on_both_sides,
        scenarios.MIXED,
        [patch.object(FoundingCheck, "refuses", lambda *_: False)],
    ),
    "knows-only-its-own-directory": Mutant(
        scenarios.split_with_data_on_both_sides,
        scenarios.MIXED,
        _wrap(ClusterSurvey, "_known_directories", _knows_only_itself),
    ),
    "accepts-a-new-node-beside-a-second-cluster": Mutant(
        scenarios.split_with_data_on_both_sides,
        "has merged two clusters",
        [patch.object(FoundingCheck, "refuses", lambda _, own, claim, listed: are_separate(own, claim))],
    ),
    "never-gives-way": Mutant(
        scenarios.split_without_data_gives_way,
        "an empty cluster serves",
        [patch.object(FoundingCheck, "give_way", lambda *_: None)],
    ),
    "gives-way-only-to-listed-nodes": Mutant(
        scenarios.founders_of_grown_cluster_are_wiped,
        "an empty cluster serves",
        _wrap(FoundingCheck, "give_way", _gives_way_only_to_listed_nodes),
    ),
    "takes-an-adopted-topology-for-its-own": Mutant(
        scenarios.founders_of_grown_cluster_are_wiped,
        "an empty cluster serves",
        [patch.object(ClusterSurvey, "_has_topology_of_other_cluster", lambda *_: False)],
    ),
    "gives-way-with-data": Mutant(
        scenarios.split_with_data_on_both_sides,
        "a node with data has stopped",
        _wrap(FoundingCheck, "give_way", _gives_way_with_data),
    ),
    "forgets-that-it-has-given-way": Mutant(
        scenarios.founders_of_grown_cluster_are_wiped,
        SECOND_CLUSTER,
        [patch.object(DirectoryState, "note_informants", lambda *_: StorageBatch())],
    ),
    "grows-without-join": Mutant(
        scenarios.only_founder_is_wiped_and_starts_first,
        SECOND_CLUSTER,
        [patch.object(IdentitySettings, "founds_alone", False)],
    ),
    "counts-the-commits-of-unverified-runs": Mutant(
        scenarios.directory_is_reverted,
        SECOND_CLUSTER,
        [patch.object(DirectoryState, "initial_sequence", lambda _, commit_sequence: commit_sequence)],
    ),
    "accepts-the-directory-of-another-node": Mutant(
        scenarios.directories_are_moved,
        "a wrong directory was accepted",
        [patch.object(stored_identity, "_check_owner", lambda *_: None)],
    ),
    "accepts-a-copy-at-other-addresses": Mutant(
        scenarios.copies_start_at_other_addresses,
        "a copy was accepted",
        [patch.object(stored_identity, "_is_relocated", lambda *_: False)],
    ),
}
