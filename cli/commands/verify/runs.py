"""The modes of `kvstore verify` that record a new history (--endpoints and --local), and their final report."""

import os
import secrets
import shutil
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvstore.api.failures.connection_problems import combined_problem_fields
from kvstore.api.parsers.addresses import backend_kind, without_user
from kvstore.api.paths import WHOAMI
from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.commands.verify.render import check_with_progress, print_result
from kvstore.cli.common.admin.client import AdminClient, all_failed_error
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.signals import run
from kvstore.cli.common.store_probe import probe_members
from kvstore.cli.common.terminal.output import note, print_table
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.client.stores import store_for_address
from kvstore.errors import BadRequest, NoNodeReachable, NotAllowed
from kvstore.output_files import sync_tree
from kvstore.server.auth.permissions import Permission, PermissionSet
from kvstore.storage.file_modes import PRIVATE_DIRECTORY, make_private_directory
from kvstore.tools.local.cluster import ClusterFailed
from kvstore.tools.verify.faults.fault import Fault
from kvstore.tools.verify.faults.schedule import parse_fault_kinds
from kvstore.tools.verify.history import History, Outcome
from kvstore.tools.verify.load import RunProgress
from kvstore.tools.verify.plan import RunPlan
from kvstore.tools.verify.runs import RunResult, run_local, run_on_nodes
from kvstore.tools.verify.verdict import Verdict
from kvstore.tools.verify.workloads.capabilities import unsupported_workloads
from kvstore.tools.verify.workloads.quorums import QuorumWorkload

NEEDS_REPLICAS = "convergence"
"""The workload that compares replicas, and so needs kvstore nodes with at least two replicas per key."""
Survey = tuple[dict[str, str], dict[str, str]]
"""What `kvstore verify` learns about a store before testing it.

The items are the members' addresses by name, and the reason for each workload that must be skipped.
"""


def run_and_check(
    endpoints: Sequence[str] | None,
    output: str | None,
    *,
    workload: Sequence[str],
    time_s: float | None,
    rate: int | None,
    seed: int | None,
    data: Path | None,
    nodes: str,
    sites: dict[str, int] | None,
    faults: str,
    **plan_options: Any,
) -> ExitCode:
    """Run the workloads, check the recorded history, print the result and return the exit code.

    If `endpoints` is None, a local cluster is started and faults are injected into it.
    """
    try:
        kinds = [] if endpoints is not None else parse_fault_kinds(faults)
    except ValueError as error:
        raise CommandFailed(f"Invalid value for --faults: {error}", ExitCode.USAGE) from None
    run_id = secrets.token_hex(4)
    plan = RunPlan(
        _create_run_directory(data, run_id),
        time_s or (60.0 if endpoints is None else 30.0),
        run_id,
        workload,
        rate=rate or (110 if endpoints is None else 150),
        seed=secrets.randbelow(2**32) if seed is None else seed,
        nodes=sum(sites.values()) if sites else int(nodes),
        sites=sites or {},
        faults=kinds,
        **plan_options,
    )
    try:
        with ProgressDisplay(every_s=5.0) as progress:
            result = run(
                _run_locally(plan, progress) if endpoints is None else _run_remotely(plan, endpoints, progress)
            )
    except KeyboardInterrupt:
        if not plan.keep:
            shutil.rmtree(plan.directory / "nodes", ignore_errors=True)
        hint = (
            f" To check it, run `kvstore verify --history {plan.history_path}`." if plan.history_path.exists() else ""
        )
        raise CommandFailed(f"Interrupted. The history was not checked.{hint}", ExitCode.INTERRUPTED) from None
    sync_tree(plan.directory)
    return _check_and_report(plan, result, output)


def _create_run_directory(data: Path | None, run_id: str) -> Path:
    """Create the directory for a verification run's files, either under `data` or as a new temporary directory."""
    try:
        if data is None:
            return Path(tempfile.mkdtemp(prefix="kvstore-verify-"))
        directory = data.absolute() / run_id
        make_private_directory(directory.parent)
        directory.mkdir(PRIVATE_DIRECTORY)
    except OSError as error:
        raise CommandFailed(f"Cannot create a directory for the history: {error}") from error
    return directory


async def _run_remotely(plan: RunPlan, endpoints: Sequence[str], progress: RunProgress) -> RunResult:
    survey = _survey_nodes if backend_kind(endpoints) == "cluster" else _survey_store
    named, skipped = await survey(plan, endpoints)
    for reason in dict.fromkeys(skipped.values()):
        progress.print_line(f"skipped {', '.join(name for name in skipped if skipped[name] == reason)}: {reason}")
    plan = replace(plan, workloads=[name for name in plan.workloads if name not in skipped])
    result = await run_on_nodes(plan, named, progress)
    return replace(result, skipped={**skipped, **result.skipped})


async def _survey_store(plan: RunPlan, members: Sequence[str]) -> Survey:
    """Probe the members of an engine or a file store. Raise KvstoreError if no member is usable."""
    errors = await probe_members(members, plan.credentials)
    failures = [f"{without_user(member)} is not responding: {error}" for member, error in errors.items()]
    if not (serving := [member for member in members if member not in errors]):
        refusals = (error for error in errors.values() if isinstance(error, NotAllowed | BadRequest))
        raise next(refusals, NoNodeReachable(" ".join(failures), **combined_problem_fields(errors.values())))
    for reason in failures:
        note(f"kvstore verify: {reason}")
    skipped = await unsupported_workloads(
        store_for_address(serving, plan.credentials, idempotent=False), plan.workloads, plan.prefix
    )
    if NEEDS_REPLICAS in plan.workloads:
        skipped[NEEDS_REPLICAS] = "replicas can be inspected only on kvstore nodes"
    if QuorumWorkload.name in plan.workloads:
        skipped[QuorumWorkload.name] = "only kvstore nodes have read and write quorums"
    return {without_user(member): member for member in members}, skipped


async def _survey_nodes(plan: RunPlan, endpoints: Sequence[str]) -> Survey:
    """Probe the nodes of a kvstore cluster for their names and for the workloads that they can run."""
    async with Nodes(endpoints, plan.credentials, retry=False) as nodes:
        discovered = await AdminClient(nodes).query_all(nodes.endpoints)
        overviews = {status.address: status.overview for status in discovered.statuses}
        if authenticated := [address for address, overview in overviews.items() if overview.authentication]:
            _require_permissions(plan, (await nodes.get_json(WHOAMI, only=authenticated[0]))["allow"])
    if not overviews:
        raise all_failed_error(discovered.failures)
    for failure in discovered.failures:
        note(f"kvstore verify: {failure.address} is not responding: {failure.reason}")
    skipped = {}
    if NEEDS_REPLICAS in plan.workloads and max(overview.replica_count for overview in overviews.values()) < 2:
        skipped[NEEDS_REPLICAS] = "this cluster has only one replica per key, so there is nothing to compare"
    names = {address: overview.node for address, overview in overviews.items()}
    return {names.get(address, address): address for address in nodes.endpoints}, skipped


def _require_permissions(plan: RunPlan, allowed: Iterable[str]) -> None:
    """Raise CommandFailed if the access token lacks a permission that the test workloads need.

    A test in which every request is denied would find no violation, but would prove nothing.
    """
    rights = PermissionSet.from_listing(allowed)
    needed = [Permission.READ, Permission.WRITE, *([Permission.LOCK] if {"lock", "vote"} & set(plan.workloads) else [])]
    prefix = plan.prefix.encode()
    if missing := [f"{right}:{plan.base_prefix}" for right in needed if not rights.allows(right, prefix)]:
        message = (
            f"Permission denied: the token lacks {', '.join(missing)}. Nothing was run. "
            "Create a token with these permissions with `kvstore token create`."
        )
        raise CommandFailed(message, ExitCode.NOT_ALLOWED)


async def _run_locally(plan: RunPlan, progress: RunProgress) -> RunResult:
    progress.print_line(
        f"testing {plan.nodes} local nodes for {plan.time_s:g} s with seed {plan.seed}, in {plan.directory}"
    )
    try:
        result = await run_local(plan, progress)
    except ClusterFailed as failed:
        raise CommandFailed(f"Cannot start the local cluster (logs are in {plan.directory}): {failed}") from failed
    if not plan.keep and not result.liveness_failures:
        shutil.rmtree(plan.directory / "nodes", ignore_errors=True)
    return result


def _check_and_report(plan: RunPlan, result: RunResult, output: str | None) -> ExitCode:
    """Check the operations that a verification run recorded, print the result, and return the exit code."""
    history = History(result.history, str(plan.history_path))
    note(f"kvstore verify: checking {len(history):,} operations")
    check_result = check_with_progress(history)
    code, summary = _exit_status(check_result.verdict, result)
    done = _operation_rows(history)
    faults = _fault_rows(result.faults)
    # These field names are part of the released JSON output. "owed" lists liveness failures and "told" lists notes.
    extra_fields = {
        "exit_code": int(code),
        "run": plan.run_id,
        "seed": plan.seed,
        "history": os.fspath(plan.history_path),
        "done": done,
        "skipped": dict(result.skipped),
        "faults": faults,
        "not_seen_to_act": list(result.unobserved_faults),
        "owed": list(result.liveness_failures),
        "told": list(result.notes),
    }
    print_result(
        check_result, history, output=output, timeline=plan.directory / "timeline.html", extra_fields=extra_fields
    )
    if output != "json":
        skipped = [{"workload": name, "why": reason} for name, reason in result.skipped.items()]
        for title, rows in (("Operations", done), ("Skipped", skipped), ("Faults", faults)):
            if rows:
                print(f"\n{title}")
                print_table(rows, list(rows[0]))
    for line in (*result.liveness_failures, *result.notes):
        note(f"kvstore verify: {line}")
    if result.unobserved_faults:
        note(f"kvstore verify: no effect was observed for these faults: {', '.join(result.unobserved_faults)}")
    note(f"kvstore verify: {summary}; seed {plan.seed}, history in {plan.history_path}")
    return code


def _exit_status(verdict: Verdict, result: RunResult) -> tuple[ExitCode, str]:
    """Return the exit code of `kvstore verify` and a one-line summary that explains it."""
    if verdict is Verdict.VIOLATED:
        return ExitCode.VIOLATION, "VIOLATED: the history breaks a consistency guarantee"
    if result.liveness_failures:
        return ExitCode.VIOLATION, "VIOLATED: the cluster did not recover from the faults"
    if verdict is Verdict.UNDECIDED:
        return ExitCode.UNEXPECTED, "undecided"
    if result.unobserved_faults:
        return ExitCode.UNEXPECTED, "inconclusive: no violation was found, but some faults had no observed effect"
    return ExitCode.DONE, "valid"


def _operation_rows(history: History) -> list[dict[str, Any]]:
    """Return a table row for each workload, with the number of operations by outcome."""
    counts: dict[str, dict[str, int]] = {}
    for operation in history:
        by_outcome = counts.setdefault(str(operation.extra.get("workload", "")), dict.fromkeys(map(str, Outcome), 0))
        by_outcome[operation.outcome] += 1
    return [{"workload": name, **by_outcome} for name, by_outcome in counts.items()]


def _fault_rows(faults: Iterable[Fault]) -> list[dict[str, Any]]:
    """Return a table row for each fault that ran or was skipped, with its observed effect."""
    return [
        {
            "fault": fault.name,
            "what": fault.description,
            "seconds": round(fault.end_s - fault.begin_s, 1)
            if fault.begin_s is not None and fault.end_s is not None
            else None,
            "calls_failed": fault.failed_operations,
            "calls_slowed": fault.slow_operations,
            "acted": fault.had_effect,
            "seen": fault.evidence or fault.skip_reason or "nothing",
        }
        for fault in faults
        if fault.begin_s is not None or fault.skip_reason is not None
    ]
