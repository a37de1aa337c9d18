"""Tests of the warnings and summaries that `kvstore status` prints."""

from kvstore.cli.commands.status.command import describe_sync
from kvstore.cli.commands.status.problems import print_problems
from kvstore.cli.common.admin.overview import ConvergenceOverview
from kvstore.server.problems.kinds import as_text
from kvstore.server.problems.members import cluster_problems, local_problems, not_ready
from tests.unit.cli.overviews import overview_json


def test_purge_warning_names_the_members_that_block_the_purge() -> None:
    (problem,) = local_problems(overview_json("n1", convergence={"purge_held_back_by": ["n3 is away", "n4 differs"]}))
    assert as_text(problem).splitlines()[0] == "n1 cannot purge old tombstones: n3 is away; n4 differs"


def test_corrupt_records_are_counted() -> None:
    (problem,) = local_problems(overview_json("n1", convergence={"quarantined": 2}))
    assert problem.cause.startswith("Corrupt records: n1 has 2 ")


def test_node_without_convergence_data_causes_no_warning() -> None:
    assert list(local_problems(overview_json("n2"))) == []


def test_mixed_version_warning_names_the_members_to_upgrade() -> None:
    overview = overview_json("n1")
    overview["members"][0]["protocol"] = 5
    assert list(cluster_problems(overview)) == []
    overview["members"][2]["protocol"] = 4
    assert "but not n3 (4);" in next(cluster_problems(overview)).cause


def test_partitions_that_were_never_compared_are_not_shown_as_out_of_sync() -> None:
    assert describe_sync(ConvergenceOverview(partitions_unchecked=64)) == "not compared yet"
    partly = ConvergenceOverview(partitions_in_sync=60, partitions_differing=1, partitions_unchecked=3)
    assert describe_sync(partly) == "60 of 64, 1 differ, 3 not compared yet"
    assert describe_sync(ConvergenceOverview(partitions_in_sync=64)) == "64 of 64"


def test_waiting_node_is_offered_as_the_replacement_of_a_member_that_is_down() -> None:
    overview = overview_json("n1", candidates=[{"name": "n4", "peer": "n4:7101"}])
    assert next(local_problems(overview)).action.startswith("To admit it, run `kvstore cluster join n4`. Then ")
    overview["members"][2]["state"] = "down"
    assert "`kvstore cluster replace n3 n4`" in next(local_problems(overview)).action


def test_member_that_is_down_is_not_also_listed_with_its_last_known_health() -> None:
    overview = overview_json("n1")
    overview["members"][2] |= {"state": "down", "unfit": ["it is stopping"]}
    assert [problem.kind for problem in cluster_problems(overview)] == ["member-down"]


def test_reason_that_several_members_share_is_printed_once(capsys) -> None:
    reasons = {"n1": "its disk is full", "n2": "it is recovering", "n3": "its disk is full", "n4": "its disk is full"}
    print_problems(not_ready(name, reason) for name, reason in reasons.items())
    text = capsys.readouterr().err
    assert (text.count("its disk is full"), text.count("it is recovering")) == (1, 1)
    assert text.count("The same applies to") == text.count("The same applies to n3, n4.") == 1
