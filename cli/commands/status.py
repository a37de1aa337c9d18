"""`status`, `replicas` and `repair`: who is there, who holds what, and bringing replicas together at once."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click
import msgspec

from kvstore.api.paths import CLUSTER, PLACEMENT, PROGRESS
from kvstore.cli.commands.cluster.render import is_under_way, standing
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import KEY, DashArgumentCommand, common_options, option
from kvstore.cli.common.output import note, show_fields, show_rows
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.cluster.rebalancing import outcomes
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError, NoNodeReachable, NotAllowed

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes

ANSWER_TIMEOUT_S = 3.0
"""A node that can't say who it is within this time is as good as silent to a person who asks for status."""
_COLUMNS = ("name", "state", "zone", "http", "epoch", "in_sync", "hints", "compared")


@dataclass(frozen=True, slots=True)
class Sighting:
    """What one address said when it was asked."""

    address: str
    overview: Mapping[str, Any]
    """The node's view of the cluster; empty when it said nothing."""
    ready: str
    """"yes", or why not."""
    refusal: NotAllowed | None = None
    """Why it said nothing, if that is for who asked."""


@click.command("status")
@common_options
@click.pass_obj
def status_command(choices: CliOptions) -> None:
    """Show the members, each asked itself.

    Says on stderr who does not answer, who waits to be admitted, how far a change of the members is, whether versions
    differ, whether only some ask for tokens, and for whom deletions wait.
    """
    sightings, change = with_nodes(choices, _survey)
    answered = [one for one in sightings if one.overview]
    silent = [one for one in sightings if not one.overview]
    if not answered:
        raise nobody_among(silent)
    for one in silent:
        note(f"{one.address} {'refuses' if one.refusal else 'does not answer'}: {one.ready}")
    for held_back in purges_held_back(answered):
        note(held_back)
    overview = max(answered, key=_newness).overview
    own = {one.overview["node"]: one for one in answered if _is_among(one.overview, overview)}
    waiting = {node["name"]: node for one in own.values() for node in one.overview.get("candidates", ())}
    for line in (*_outsiders(answered, overview, waiting), *mixed_protocols(overview["members"]), *_ajar(sightings)):
        note(line)
    if change is not None:
        note(standing(change))
    rows = [_row(member, own.get(member["name"])) for member in overview["members"] if overview["epoch"]]
    is_damaged = any(row.get("quarantined", "0") != "0" for row in rows)
    show_rows(
        "members",
        rows,
        (*_COLUMNS, *(["quarantined"] if is_damaged else []), "ready"),
        choices.output,
        **{name: overview.get(name) for name in ("cluster_name", "cluster_id", "epoch", "n", "partitions", "moving")},
        unanswered=[one.address for one in silent],
        candidates=list(waiting.values()),
        change=msgspec.to_builtins(change),
    )


async def _survey(nodes: Nodes) -> tuple[list[Sighting], outcomes.Progress | None]:
    """What everybody says, and the change that is under way."""
    sightings = await ask_everybody(nodes)
    newest = max(sightings, key=_newness)
    if newest.overview.get("epoch", 0) > 1:
        with suppress(KvstoreError):
            change = msgspec.convert(await nodes.look(PROGRESS, only=newest.address), outcomes.Progress)
            return sightings, change if is_under_way(change) else None
    return sightings, None


def is_member(overview: Mapping[str, Any]) -> bool:
    """Whether the node that says this takes itself for one."""
    return _is_among(overview, overview)


def _is_among(overview: Mapping[str, Any], newest: Mapping[str, Any]) -> bool:
    """By its slot, for its name may have been given again. Epoch 0 is that of a node that was never admitted."""
    own = {(one["name"], one["slot"]) for one in overview.get("members", ()) if one["state"] == "self"}
    return overview.get("epoch", 0) > 0 and any((one["name"], one["slot"]) in own for one in newest["members"])


def _newness(sighting: Sighting) -> tuple[int, bool, bool]:
    view = sighting.overview
    return view.get("epoch", -1), is_member(view), "placement" in view  # older versions tell less


def _outsiders(answered: Sequence[Sighting], newest: Mapping[str, Any], waiting: Mapping[str, Any]) -> Iterator[str]:
    for name, node in waiting.items():
        yield f"{name} ({node['peer']}) is no member, and waits to be admitted: kvstore cluster join {name}"
    for one in answered:
        if one.overview["node"] not in waiting and not _is_among(one.overview, newest):
            yield f"{one.overview['node']} ({one.address}) is no member; ready: {one.ready}"


def nobody_among(silent: Sequence[Sighting]) -> KvstoreError:
    """What ends a command to which no node has shown its cluster."""
    silence = NoNodeReachable("no node answers: " + "; ".join(f"{one.address}: {one.ready}" for one in silent))
    return next((one.refusal for one in silent if one.refusal), silence)


def _ajar(sightings: Sequence[Sighting]) -> Iterator[str]:
    still_open = {one.overview["node"] for one in sightings if one.overview and not one.overview.get("authentication")}
    if still_open and any(one.refusal or one.overview.get("authentication") for one in sightings):
        yield (
            f"some nodes ask for a token, but all keys are open to anybody through {', '.join(sorted(still_open))}: "
            "start every node with --root-token-file"
        )


def mixed_protocols(members: Sequence[Mapping[str, Any]]) -> list[str]:
    """Who has still to be upgraded, where some were."""
    spoken = {member["name"]: member["protocol"] for member in members if member.get("protocol")}
    newest = max(spoken.values(), default=0)
    older = ", ".join(f"{name} ({protocol})" for name, protocol in spoken.items() if protocol < newest)
    told = f"versions differ: some members speak protocol {newest}, but not {older}; upgrade before members are changed"
    return [told] if older else []


async def ask_everybody(nodes: Nodes) -> list[Sighting]:
    """Asks the endpoints, and then every other member that they name.

    A member that has answered is not asked under its own address, too: from here it may not be reached there.
    """
    first = await ask_each(nodes, nodes.endpoints)
    there = {one.overview.get("node") for one in first}
    named = {
        nodes.endpoint_at(member["http"])
        for one in first
        for member in one.overview.get("members", ())
        if member.get("http") and member["name"] not in there
    }
    return first + await ask_each(nodes, sorted(named - set(nodes.endpoints)))


async def ask_each(nodes: Nodes, addresses: Iterable[str]) -> list[Sighting]:
    """What each says, in this order."""
    return list(await asyncio.gather(*(_ask(nodes, address) for address in addresses)))


async def _ask(nodes: Nodes, address: str) -> Sighting:
    try:
        overview = await nodes.look(CLUSTER, only=address, timeout_s=ANSWER_TIMEOUT_S)
    except NotAllowed as error:
        return Sighting(address, {}, error.detail, error)
    except KvstoreError as error:
        return Sighting(address, {}, error.fields.get("tried", {}).get(address) or str(error))
    ready = "yes"
    try:
        await nodes.look("/readyz", only=address, timeout_s=ANSWER_TIMEOUT_S)
    except KvstoreError as error:
        reasons = error.fields.get("reasons")
        ready = "no: " + ("; ".join(map(str, reasons)) if isinstance(reasons, list) else error.detail)
    return Sighting(address, overview, ready)


def _row(member: Mapping[str, Any], sighting: Sighting | None) -> dict[str, Any]:
    """The member's own word where it answered, what the others think of it where not."""
    row = {**member, "epoch": None, "ready": "no answer", "convergence": None}
    if sighting is not None:
        row |= _convergence(sighting.overview)
        row |= {"state": "alive", "epoch": sighting.overview["epoch"], "ready": sighting.ready}
        row["http"] = member.get("http") or sighting.address.partition("://")[2]
        row["authentication"] = sighting.overview.get("authentication", False)
    return row


def purges_held_back(answered: Sequence[Sighting]) -> list[str]:
    """Why old deletions stay on disk, by the word of each node that wants to purge them."""
    reasons = {
        one.overview.get("node"): (one.overview.get("convergence") or {}).get("purge_held_back_by") for one in answered
    }
    return [f"{node} can't purge its old deletions: {'; '.join(map(str, why))}" for node, why in reasons.items() if why]


def _convergence(overview: Mapping[str, Any]) -> dict[str, Any]:
    """What a table shows of a member's convergence; JSON has all of it."""
    known = overview.get("convergence")
    if known is None:  # an older version
        return {}
    equal = known["partitions_in_sync"]
    differing = known["partitions_differing"]
    held = equal + differing + known["partitions_unchecked"]
    age_s = known["anti_entropy_age_s"]
    return {
        "convergence": known,
        "in_sync": f"{equal} of {held}" + (f", {differing} differ" if differing else ""),
        "hints": f"{known['hints'] + known['kept_aside']}",
        "compared": "not yet" if age_s is None else f"{age_s:.0f} s ago",
        "quarantined": f"{known['quarantined']}",
    }


@click.command("replicas", cls=DashArgumentCommand)
@click.argument("key", type=KEY)
@common_options
@click.pass_obj
def replicas_command(choices: CliOptions, *, key: str) -> None:
    """Show who holds KEY. Of each replica its role and its version, and the key's partition."""
    query = {"key": key, "versions": "true"}
    placement: Mapping[str, Any] = with_nodes(choices, lambda nodes: nodes.look(PLACEMENT, query))
    around = {name: placement.get(name) for name in ("key", "partition", "epoch", "n", "primary")}
    columns = ("partition", "name", "role", "zone", "state", "version")
    rows = [
        {
            "partition": around["partition"],
            **replica,
            "state": "alive" if replica["state"] == "self" else replica["state"],  # by the word of the node we asked
            "role": "primary" if replica["name"] == around["primary"] else "replica",
        }
        for replica in placement["replicas"]
    ]
    show_rows("replicas", rows, columns, choices.output, **around)


AT_ONCE = 4
"""Partitions under way at a time: enough to keep the nodes busy, few enough to leave room for applications."""
PARTITION_TIMEOUT_S = 120.0
"""Half of it for the first node that is asked."""

Report = Mapping[str, Any]


@click.command("repair")
@option("--partition", type=click.IntRange(min=0), metavar="P", help="Only this partition; all when absent.")
@common_options
@click.pass_obj
def repair_command(choices: CliOptions, *, partition: int | None) -> int:
    """Compare all replicas now, and bring them together.

    Nodes do this by themselves every few seconds; this does it now and says what differed. Exit code 5 when some
    replica could not be asked, or keys still differ.
    """
    with ProgressDisplay("repair", "partitions") as progress:
        reports = with_nodes(choices, lambda nodes: _repair(nodes, partition, progress))
    summary = _summary(reports)
    show_fields(summary, choices.output)
    for name in summary["unreachable"]:
        note(f"repair: {name} could not be asked; it is compared when it returns")
    return ExitCode.NOT_APPLIED if any(map(summary.get, ("left", "unreachable", "failed"))) else ExitCode.DONE


async def _repair(nodes: Nodes, only: int | None, progress: ProgressDisplay) -> list[Report]:
    """What came of each partition."""
    from kvstore.backends.cluster.nodes import Request  # noqa: PLC0415 - see cli/opening.py

    partitions = range(int((await nodes.look(CLUSTER))["partitions"])) if only is None else [only]
    reports: list[Report] = []

    async def one(partition: int) -> None:
        request = Request("POST", "/v1/repair", {"partition": str(partition)}, may_repeat=True)
        try:
            reports.append((await nodes.ask(request, PARTITION_TIMEOUT_S)).json())
        except KvstoreError as error:
            if error.status is None or error.code == "bad-parameter" or isinstance(error, NotAllowed):
                raise  # no other partition would fare better
            progress.say(f"repair: partition {partition}: {error.detail}")
            reports.append({"partition": partition, "failed": error.detail})
        progress.advance()

    progress.start(len(partitions))
    await for_each_concurrently(partitions, one, AT_ONCE)
    return sorted(reports, key=lambda report: int(report["partition"]))


def _summary(reports: Sequence[Report]) -> dict[str, Any]:
    done = [report for report in reports if "failed" not in report]
    counts = ("differed", "fetched", "sent", "left", "bytes_moved")
    return {
        "partitions": len(done),
        "failed": len(reports) - len(done),
        **{name: sum(report[name] for report in done) for name in counts},
        "unreachable": sorted({name for report in done for name in report["unreachable"]}),
        "differing_partitions": [report["partition"] for report in done if report["differed"]],
    }
