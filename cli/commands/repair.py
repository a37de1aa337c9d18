"""The `repair` command, which runs anti-entropy repair on demand."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from kvstore.api.paths import CLUSTER
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import common_options, option
from kvstore.cli.common.terminal.output import note, show_fields, wants_json
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError, NotAllowed

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes

CONCURRENT_PARTITIONS = 4
"""How many partitions are repaired at once. This keeps the nodes busy, and still leaves capacity for applications."""
PARTITION_TIMEOUT_S = 120.0
"""The timeout for repairing one partition. The first attempt gets half of it, so that a retry is possible."""

PartitionReport = Mapping[str, Any]
"""A node's response to `POST /v1/repair`, or the partition number and a `failed` message."""


@click.command("repair")
@option("--partition", type=click.IntRange(min=0), metavar="P", help="Repair only this partition. [default: all]")
@common_options
@click.pass_obj
def repair_command(options: CliOptions, *, partition: int | None) -> int:
    """Compare all replicas and repair their differences.

    Nodes run this anti-entropy repair automatically every few seconds. This command runs it immediately and reports
    what differed. The exit code is 5 if a replica was unreachable, a partition could not be repaired, or keys still
    differ.
    """
    with ProgressDisplay("repair", "partitions") as progress:
        reports = with_nodes(options, lambda nodes: _repair(nodes, partition, progress), is_bulk=True)
    summary = _summarise(reports)
    show_fields(summary if wants_json(options.output) else _with_lists_as_text(summary), options.output)
    for name in summary["unreachable"]:
        note(f"repair: {name} is unreachable; it will be repaired automatically when it is back")
    return ExitCode.NOT_APPLIED if any(map(summary.get, ("left", "unreachable", "failed"))) else ExitCode.DONE


async def _repair(nodes: Nodes, only_partition: int | None, progress: ProgressDisplay) -> list[PartitionReport]:
    """Repair one partition or all of them, and return the reports in partition order."""
    from kvstore.backends.cluster.nodes import Request  # noqa: PLC0415 - `--help` must not load the client

    partitions = (
        range(int((await nodes.get_json(CLUSTER))["partitions"])) if only_partition is None else [only_partition]
    )
    reports: list[PartitionReport] = []

    async def repair_partition(partition: int) -> None:
        request = Request("POST", "/v1/repair", {"partition": str(partition)}, may_repeat=True)
        try:
            reports.append((await nodes.send(request, PARTITION_TIMEOUT_S)).json())
        except KvstoreError as error:
            if error.status is None or error.code == "bad-parameter" or isinstance(error, NotAllowed):
                raise  # Every other partition would fail in the same way.
            progress.print_line(f"repair: partition {partition}: {error.detail}")
            reports.append({"partition": partition, "failed": error.detail})
        progress.advance()

    progress.start(len(partitions))
    await for_each_concurrently(partitions, repair_partition, CONCURRENT_PARTITIONS)
    return sorted(reports, key=lambda report: int(report["partition"]))


def _summarise(reports: Sequence[PartitionReport]) -> dict[str, Any]:
    repaired = [report for report in reports if "failed" not in report]
    counters = ("differed", "fetched", "sent", "left", "bytes_moved")
    return {
        "partitions": len(repaired),
        "failed": len(reports) - len(repaired),
        **{name: sum(report[name] for report in repaired) for name in counters},
        "unreachable": sorted({name for report in repaired for name in report["unreachable"]}),
        "differing_partitions": [report["partition"] for report in repaired if report["differed"]],
    }


def _with_lists_as_text(summary: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: (", ".join(map(str, value)) or "none") if isinstance(value, list) else value
        for name, value in summary.items()
    }
