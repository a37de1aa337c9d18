"""The `dev` command, which runs a cluster on this machine with one process per node.

The data of an existing cluster is tied to its members and their addresses. So the first start saves the cluster's
layout in `dev.json`, and later starts read the layout from that file.
"""

import asyncio
import json
import os
import shlex
import signal
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from kvstore.api.parsers.durations import parse_seconds
from kvstore.api.parsers.text_files import read_text, redact_path
from kvstore.api.paths import CLUSTER
from kvstore.backends.credentials import VARIABLES
from kvstore.cli.common.admin.local_ports import NODES_MAX, base_port_option, refuse_busy_ports
from kvstore.cli.common.admin.overview import ClusterOverview
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.options import SITES, NewPath, ParsedType, env_variable_for, option
from kvstore.cli.common.signals import install_signal_handlers, run
from kvstore.cli.common.terminal.output import note
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.output_files import replacing
from kvstore.server.config.settings import SETTINGS
from kvstore.storage.file_modes import make_private_directory
from kvstore.tools.local.cluster import (
    HOST,
    READY_WITHIN_S,
    REPORT_WAIT_EVERY_S,
    ClusterFailed,
    Layout,
    LocalCluster,
    NodeExited,
)
from kvstore.tools.local.node_process import NodePlan, NodeProcess

CLUSTER_FILE = "cluster.json"
"""The file that lists the addresses and process ids of the nodes. It exists only while the nodes run."""
READINESS_INTERVAL_S = 1.0
"""How often, during startup, each node that is not ready yet is asked why."""
RTT_S_MAX = 1.0

_DEV_ONLY_OPTIONS = ("--nodes", "--base-port", "--restart-after", "--zones", "--sites", "--rtt", "--new-cluster")
"""The options of `dev` whose environment variables must not be passed on to the nodes."""

RESTART_AFTER = ParsedType("duration", lambda text: None if text == "never" else parse_seconds(text))
"""The type of `--restart-after`: a duration in seconds, or None for "never"."""
ZONES = ParsedType("zones", lambda text: tuple(zone.strip() for zone in text.split(",") if zone.strip()) or None)


def resolve_layout(data_dir: Path, layout_options: Mapping[str, Any], new_cluster: bool) -> Layout:
    """Return the layout that is saved in `data_dir`, or for a new directory the layout that the options describe.

    Args:
        data_dir: The directory that holds the data of all nodes.
        layout_options: The command's options, by `Layout` field name. None means that the option was not given.
        new_cluster: Whether `data_dir` is a copy that becomes a separate cluster. Only then can the ports change.

    Raises:
        CommandFailed: An option contradicts the saved layout, or the saved layout cannot be read.
    """
    requested = {name: value for name, value in layout_options.items() if value is not None}
    try:
        saved = json.loads(read_text(data_dir / "dev.json"))
        layout = Layout(saved["nodes"], saved["base_port"], saved["replicas"], tuple(saved["zones"]))
    except FileNotFoundError:
        return replace(Layout(), **requested)
    except (OSError, ValueError) as error:
        raise CommandFailed(f"Cannot read {data_dir / 'dev.json'}: {error}") from error
    except KeyError, TypeError, RecursionError:
        raise CommandFailed(f"Cannot read {data_dir / 'dev.json'}: `kvstore dev` did not write this file") from None
    if new_cluster:
        layout = replace(layout, base_port=requested.get("base_port", layout.base_port))
    differing = [name for name, value in requested.items() if getattr(layout, name) != value]
    if differing:
        saved_flags = ", ".join(f"--{name.replace('_', '-')} {getattr(layout, name)}" for name in differing)
        raise CommandFailed(
            f"Conflicting options: {data_dir} holds a cluster that was created with {saved_flags}, and `kvstore dev` "
            "cannot change that. Omit the option (`kvstore cluster` changes members, zones and replicas), or choose "
            "another directory with --data. If this directory is a copy, add --new-cluster to run it as a separate "
            "cluster on other ports.",
            ExitCode.USAGE,
        )
    return layout


def saved_form(layout: Layout) -> dict[str, Any]:
    """Return the content of dev.json. Other releases read this file, and older ones reject a key they do not know."""
    return {"nodes": layout.nodes, "base_port": layout.base_port, "replicas": layout.replicas, "zones": layout.zones}


def write_json(path: Path, content: Mapping[str, Any]) -> None:
    """Replace a JSON file atomically, so that a reader sees either the old or the new content."""
    with replacing(path) as file:
        file.write(json.dumps(content, indent=2).encode() + b"\n")


def _parse_rtt(text: str) -> float:
    if not 0 < (seconds := parse_seconds(text)) <= RTT_S_MAX:
        raise ValueError(f"the round-trip time must be above 0 and at most {RTT_S_MAX:g} s; write it as in 80ms")
    return seconds


def _parse_root_token_file(text: str) -> Any:
    try:
        return next(setting for setting in SETTINGS if setting.name == "root_token_file").read(text)
    except ValueError as expected:
        raise ValueError(f"{redact_path(text)} is invalid: {expected}") from None


@click.command("dev")
@option("--nodes", type=click.IntRange(1, NODES_MAX), help="Number of nodes. [default: 3]")
@base_port_option("[default: 7001]")
@option(
    "--data",
    type=NewPath(path_type=Path, file_okay=False),
    default="kvstore-data",
    help="Directory for the data of all nodes.",
)
@option("--replicas", type=click.IntRange(1, 9), help="Number of nodes that store each key. [default: 3]")
@option("--zones", type=ZONES, metavar="A,B,...", help="Zones, assigned to the nodes round-robin.")
@option(
    "--sites",
    type=SITES,
    metavar="A=3,B=3,...",
    help="Sites with their numbers of nodes, which all store every key. This replaces --nodes, --replicas and --zones.",
)
@option("--rtt", type=ParsedType("time", _parse_rtt), help="Round-trip time to add between sites, such as 80ms.")
@option("--new-cluster", is_flag=True, help="Run a copied --data directory as a separate cluster on other ports.")
@option(
    "--restart-after",
    type=RESTART_AFTER,
    default="5s",
    help="Restart a node this long after it exits. `never` turns restarts off.",
)
@option(
    "--root-token-file",
    type=ParsedType("file", _parse_root_token_file),
    help="Require a token for requests. This file holds the root token, which has all permissions.",
)
def dev_command(
    *,
    data: Path,
    sites: dict[str, int] | None,
    rtt: float | None,
    new_cluster: bool,
    restart_after: float | None,
    root_token_file: Path | None,
    **layout_options: int | tuple[str, ...] | None,
) -> ExitCode:
    """Run a development cluster on this machine.

    The cluster runs until Ctrl-C or SIGTERM, or until the terminal closes. The nodes are called n1, n2 and so on. Once
    they are ready, DATA/cluster.json lists their addresses, where DATA is the --data directory. Each node logs to
    DATA/NAME/node.log.
    """
    if sites is not None:
        if any(layout_options[name] is not None for name in ("nodes", "replicas", "zones")):
            raise click.UsageError("--sites cannot be combined with --nodes, --replicas or --zones.")
        layout = Layout().with_sites(sites)
        layout_options |= {"nodes": layout.nodes, "replicas": layout.replicas, "zones": layout.zones}
    data_dir = data.absolute()
    layout = resolve_layout(data_dir, layout_options, new_cluster)
    if rtt is not None and not layout.sites():
        raise click.UsageError("--rtt needs a cluster with sites. Add --sites, as in --sites east=3,west=3,north=1.")
    refuse_busy_ports(layout, "stop that process, or choose other ports with --base-port and another --data directory")
    try:
        make_private_directory(data_dir)
        # If an earlier `kvstore dev` was killed, its file lists processes that no longer exist.
        (data_dir / CLUSTER_FILE).unlink(missing_ok=True)
        write_json(data_dir / "dev.json", saved_form(layout))
    except OSError as error:
        raise CommandFailed(f"Cannot use the directory {data_dir}: {error.strerror}. Nothing was started.") from error
    # A shell script starts background commands with SIGINT ignored, but this command must stop on SIGINT.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    install_signal_handlers()
    # Some node settings have almost the same names as the options of `dev` and the client's credentials.
    withheld = {*map(env_variable_for, _DEV_ONLY_OPTIONS), *VARIABLES.values()}
    environment = {name: value for name, value in os.environ.items() if name not in withheld}
    if root_token_file is not None:
        environment[env_variable_for("--root-token-file")] = str(root_token_file.absolute())
    plans = layout.plans(data_dir, environment, *(["--new-cluster"] if new_cluster else []))
    if rtt is None:
        return run(_run_cluster(layout, LocalCluster(plans, _log), data_dir, restart_after))
    return run(_run_apart(layout, plans, rtt, data_dir, restart_after))


async def _run_apart(
    layout: Layout, plans: list[NodePlan], rtt_s: float, data_dir: Path, restart_after_s: float | None
) -> ExitCode:
    """Run the cluster behind proxies that delay the messages between its sites."""
    from kvstore.tools.local.links import LinkProxies, proxy_addresses  # noqa: PLC0415 - `--help` starts faster

    addresses = proxy_addresses(layout)
    links = LinkProxies(addresses)
    sites = layout.sites()
    links.change(((one, other) for one, other in links.pairs() if sites[one] != sites[other]), delay_s=rtt_s / 2)
    plans = [addresses[plan.name].behind_proxy(plan) for plan in plans]
    try:
        await links.start()
        return await _run_cluster(layout, LocalCluster(plans, _log), data_dir, restart_after_s)
    except OSError as error:
        raise CommandFailed(f"Cannot listen on a peer port: {error.strerror}. Nothing was started.") from error
    finally:
        await links.close()


async def _run_cluster(
    layout: Layout, cluster: LocalCluster, data_dir: Path, restart_after_s: float | None
) -> ExitCode:
    """Start the nodes, restart any that exit, and stop them all when a signal cancels this task."""
    started_s = time.monotonic()
    cluster_file = data_dir / CLUSTER_FILE

    async def supervise(name: str) -> None:
        while await _restart_after_exit(cluster.processes[name], restart_after_s):
            _write_cluster_file(cluster_file, layout, cluster)

    try:
        await cluster.start()
        ready_nodes = [cluster.processes[name] for name in await _wait_until_ready(cluster)]
        _write_cluster_file(cluster_file, layout, cluster)
        click.echo(_startup_message(layout, ready_nodes, data_dir, time.monotonic() - started_s))
        await for_each_concurrently(cluster.names, supervise, layout.nodes)
        raise CommandFailed("All nodes have exited.")
    except OSError as error:
        raise CommandFailed(f"Cannot write {cluster_file}: {error.strerror}. The nodes were stopped.") from error
    except asyncio.CancelledError:
        _log("stopping the nodes")
        return ExitCode.DONE
    finally:
        await cluster.stop()
        cluster_file.unlink(missing_ok=True)


async def _wait_until_ready(cluster: LocalCluster) -> list[str]:
    """Wait until every node that can become ready is ready, and return the names of those nodes.

    Raises ClusterFailed if a node exits or is not ready in time.
    """
    started_s = time.monotonic()
    explained_s = started_s
    while True:
        try:
            await cluster.wait_ready(within_s=READINESS_INTERVAL_S)
            return cluster.names
        except NodeExited:
            raise
        except ClusterFailed:
            reasons = {
                name: reason for name, node in cluster.processes.items() if (reason := await node.unready_reason())
            }
        now_s = time.monotonic()
        overviews = {name: await _fetch_overview(cluster.processes[name]) for name in reasons}
        is_late = now_s - started_s > REPORT_WAIT_EVERY_S
        if all(_may_stay_unready(overview, is_late) for overview in overviews.values()):
            for name, overview in overviews.items():
                state = "not ready" if overview is not None and overview.is_member else "not a member"
                _log(f"{name} is {state}, but keeps running: {reasons[name]}")
            return cluster.others(*reasons)
        name, reason = next(iter(reasons.items()))
        if now_s - started_s > READY_WITHIN_S:
            raise ClusterFailed(f"Timeout: {name} was not ready within {READY_WITHIN_S:g} s: {reason}")
        if now_s - explained_s > REPORT_WAIT_EVERY_S:
            explained_s = now_s
            _log(f"waiting for {name}: {reason}")


def _may_stay_unready(overview: ClusterOverview | None, is_late: bool) -> bool:
    """Return whether `kvstore dev` should finish starting although a node is not ready.

    There are two such cases. After a membership change, a node may have left the cluster, or may be waiting for members
    that `dev` does not start. After an interrupted restore, no node is ready, but the nodes must keep running so that
    the restore can be finished.
    """
    if overview is None:
        return False
    return overview.restore_unfinished or (overview.epoch != 1 and (is_late or not overview.is_member))


async def _fetch_overview(node: NodeProcess) -> ClusterOverview | None:
    """Return the node's view of its cluster, or None if the request fails."""
    status, body = await node.http_get(CLUSTER)
    return ClusterOverview.from_json(json.loads(body)) if status == 200 else None


async def _restart_after_exit(node: NodeProcess, delay_s: float | None) -> bool:
    """Wait until a node exits, and restart it after `delay_s`. Return False if restarts are turned off.

    Raises CommandFailed if the node's process cannot be started.
    """
    name = node.plan.name
    pid = node.pid
    exit_status = await node.wait_for_exit()
    _log(f"{name} (pid {pid}) died: {exit_status}; its last log lines:{node.log_tail() or ' none'}")
    if delay_s is None:
        _log(f"{name} will not be restarted, because --restart-after is never")
        return False
    _log(f"restarting {name} in {delay_s:g} s")
    await asyncio.sleep(delay_s)
    try:
        await node.start()
    except OSError as error:
        raise CommandFailed(f"Cannot restart {name}: {error}. The other nodes were stopped.") from error
    _log(f"{name} was restarted (pid {node.pid})")
    return True


def _log(text: str) -> None:
    note(f"kvstore dev: {text}")


def _write_cluster_file(path: Path, layout: Layout, cluster: LocalCluster) -> None:
    """Write the addresses, process ids and data directories of the nodes. A node that is down has a null `pid`."""
    nodes = [
        {
            "name": name,
            "http": cluster.urls[name],
            "peer": f"{HOST}:{layout.peer_port(index)}",
            "pid": node.pid,
            "data": str(node.plan.directory),
        }
        for index, (name, node) in enumerate(cluster.processes.items())
    ]
    write_json(path, {"nodes": nodes})


def _startup_message(layout: Layout, ready_nodes: list[NodeProcess], data_dir: Path, elapsed_s: float) -> str:
    """Return the text that is printed after startup, with a curl example for each consistency level.

    The examples go to different nodes if there are enough nodes.
    """
    if not ready_nodes:
        return (
            f"The nodes in {data_dir} are running, but none is ready. Start the members that joined the cluster later, "
            "or finish the restore if one was interrupted. Ctrl-C stops the nodes."
        )
    addresses = [node.url.removeprefix("http://") for node in ready_nodes]
    urls = [f"{ready_nodes[index % len(ready_nodes)].url}/v1/kv/greeting" for index in range(3)]
    status_flags = "" if layout.base_port == Layout().base_port else f" --endpoints {','.join(addresses)}"
    curl = "curl -i"
    if token_file := ready_nodes[0].access.setting("root_token_file"):
        curl += f" -H @<(sed 's/^/Authorization: Bearer /' {shlex.quote(token_file)})"
        status_flags += f" --token-file {shlex.quote(token_file)}"
    local = ""
    if layout.sites():
        local = f"\n  local     {curl} -X PUT '{urls[0]}?consistency=weak&w=local' -d 'hello from this site'"
    subject = f"{len(ready_nodes)} nodes are" if len(ready_nodes) > 1 else "One node is"
    possessive = "Their" if len(ready_nodes) > 1 else "Its"
    return f"""{subject} ready after {elapsed_s:.1f} s. {possessive} data is in {data_dir}.

  strong    {curl} -X PUT '{urls[0]}' -d 'hello'
  weak      {curl} '{urls[1]}?consistency=weak'
  eventual  {curl} -X PUT '{urls[2]}?consistency=eventual' -d 'hello again'{local}

The console is at {ready_nodes[0].url}/ui
`kvstore status{status_flags}` shows the members. Ctrl-C stops the nodes and keeps their data."""
