"""`kvstore dev`: a cluster on this machine, each node its own process.

A folder that holds a cluster already belongs to its members at their addresses, so the layout is written down
(dev.json) when the folder is made, and later starts take it from there.
"""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import click

from kvstore.api.durations import seconds_of
from kvstore.api.paths import CLUSTER
from kvstore.api.text_files import shown_path
from kvstore.backends.credentials import VARIABLES
from kvstore.cli.commands.status import is_member
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.options import Decorated, NewPath, ParsedType, env_variable_for, option
from kvstore.cli.common.output import note
from kvstore.cli.common.signals import install_signal_handlers, run
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.server.config.settings import SETTINGS
from kvstore.tools.local.cluster import (
    EXPLAIN_EVERY_S,
    HOST,
    PEER_PORT_OFFSET,
    READY_WITHIN_S,
    ClusterFailed,
    Layout,
    LocalCluster,
    NodeEnded,
    is_free,
)
from kvstore.tools.local.node_process import NodeProcess

CLUSTER_FILE = "cluster.json"
"""Says where the nodes are while they run."""
NODES_MAX = 16
"""Beyond this a single machine shows nothing more."""
LOOK_EVERY_S = 1.0
"""At why nodes are not ready."""
BASE_PORT_MAX = 65_535 - PEER_PORT_OFFSET - NODES_MAX


def settled_layout(folder: Path, wishes: Mapping[str, Any], new_cluster: bool) -> Layout:
    """The layout that the folder remembers, or that the person wishes for; None is no wish.

    Raises CommandFailed when the two differ: members that are written down can't be moved by a flag. Only copies that
    become a new cluster can, to other ports.
    """
    wished = {name: wish for name, wish in wishes.items() if wish is not None}
    try:
        remembered = json.loads((folder / "dev.json").read_text())
    except FileNotFoundError:
        return replace(Layout(), **wished)
    except (OSError, ValueError) as error:
        raise CommandFailed(f"{folder / 'dev.json'} can't be read: {error}") from error
    layout = Layout(**{**remembered, "zones": tuple(remembered["zones"])})
    if new_cluster:
        layout = replace(layout, base_port=wished.get("base_port", layout.base_port))
    differing = [name for name, wish in wished.items() if getattr(layout, name) != wish]
    if differing:
        was = ", ".join(f"--{name.replace('_', '-')} {getattr(layout, name)}" for name in differing)
        raise CommandFailed(
            f"{folder} holds a cluster that was made with {was}, which can't be changed here: "
            "leave the option out (`kvstore cluster` changes members, zones and replicas), "
            "choose another folder with --data, or, if this folder is a copy, add --new-cluster: "
            "with other ports it becomes a cluster of its own",
            ExitCode.USAGE,
        )
    return layout


def base_port_option(default: str) -> Callable[[Decorated], Decorated]:
    """`--base-port`, for who starts nodes on this machine."""
    text = f"HTTP of the first node; the others follow, and peers are {PEER_PORT_OFFSET} above. {default}"
    return option("--base-port", type=click.IntRange(1, BASE_PORT_MAX), help=text)


def refuse_busy_ports(layout: Layout, advice: str) -> None:
    """Raises CommandFailed, with the advice, where something listens on a port of the cluster already."""
    if busy := [port for port in layout.ports() if not is_free(HOST, port)]:
        ports = ", ".join(map(str, busy))
        there = f"something listens on {HOST} port {ports} already, maybe another `kvstore dev`"
        raise CommandFailed(f"{there}; nothing was started: {advice}")


def write_json(path: Path, content: Mapping[str, Any]) -> None:
    """Writes the file so that a reader sees all of it or the one before."""
    beside = path.with_name(f".{path.name}.{os.getpid()}")
    beside.write_text(json.dumps(content, indent=2) + "\n")
    beside.replace(path)


_OWN_OPTIONS = ("--nodes", "--base-port", "--restart-after", "--zones", "--new-cluster")


RESTART_AFTER = ParsedType("duration", lambda text: None if text == "never" else seconds_of(text))
"""Seconds, or None for never."""
ZONES = ParsedType("zones", lambda text: tuple(zone.strip() for zone in text.split(",") if zone.strip()) or None)


def _root_token_file(text: str) -> Any:
    try:
        return next(one for one in SETTINGS if one.name == "root_token_file").read(text)
    except ValueError as wrong:
        raise ValueError(f"{shown_path(text)} can't be used: it must be {wrong}") from None


@click.command("dev")
@option("--nodes", type=click.IntRange(1, NODES_MAX), help="How many nodes. [default: 3]")
@base_port_option("[default: 7001]")
@option(
    "--data",
    type=NewPath(path_type=Path, file_okay=False),
    default="kvstore-data",
    help="Folder for the data of all nodes.",
)
@option("--replicas", type=click.IntRange(1, 9), help="How many nodes hold each key. [default: 3]")
@option("--zones", type=ZONES, metavar="A,B,...", help="Zones, dealt out to the nodes in turn.")
@option("--new-cluster", is_flag=True, help="DATA is a copy: make it a cluster of its own, on other ports.")
@option("--restart-after", type=RESTART_AFTER, default="5s", help="Start a dead node again after this time, or never.")
@option(
    "--root-token-file", type=ParsedType("file", _root_token_file), help="Requests need a token; this one may do all."
)
def dev_command(
    *,
    data: Path,
    new_cluster: bool,
    restart_after: float | None,
    root_token_file: Path | None,
    **wishes: int | tuple[str, ...] | None,
) -> ExitCode:
    """Run a cluster on this machine until Ctrl-C or SIGTERM.

    Node i is called n<i> and listens on base-port + i - 1 (HTTP) and 100 above (peers). Once all are ready,
    DATA/cluster.json says where they are. Each node writes its log to DATA/n<i>/node.log.
    """
    folder = data.absolute()
    layout = settled_layout(folder, wishes, new_cluster)
    refuse_busy_ports(layout, "end it, or choose other ports with --base-port and another folder with --data")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / CLUSTER_FILE).unlink(missing_ok=True)  # one that a killed dev left would name processes that are gone
        write_json(folder / "dev.json", asdict(layout))
    except OSError as error:
        raise CommandFailed(f"{folder} can't be used: {error.strerror}; nothing was started") from error
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # what a script starts with & ignores it, but this shall heed it
    install_signal_handlers()
    # A node knows settings that are called almost like dev's own options, and like a client's.
    own = {*map(env_variable_for, _OWN_OPTIONS), *VARIABLES.values()}
    environment = {name: value for name, value in os.environ.items() if name not in own}
    if root_token_file is not None:
        environment[env_variable_for("--root-token-file")] = str(root_token_file.absolute())
    plans = layout.plans(folder, environment, *(["--new-cluster"] if new_cluster else []))
    return run(_run(layout, LocalCluster(plans, _say), folder, restart_after))


async def _run(layout: Layout, cluster: LocalCluster, folder: Path, restart_after_s: float | None) -> ExitCode:
    """The cluster's whole life: from start to the signal that ends it."""
    began = time.monotonic()
    where = folder / CLUSTER_FILE

    async def keep_alive(name: str) -> None:
        while await _revived(cluster.processes[name], restart_after_s):
            _write_cluster(where, layout, cluster)

    try:
        await cluster.start()
        serving = await _wait_serving(cluster)
        _write_cluster(where, layout, cluster)
        click.echo(
            _how_to_talk(layout, [cluster.processes[name] for name in serving], folder, time.monotonic() - began)
        )
        await for_each_concurrently(cluster.names, keep_alive, layout.nodes)
        raise CommandFailed("no node is left")
    except ClusterFailed as error:
        raise CommandFailed(str(error)) from error
    except OSError as error:
        raise CommandFailed(f"{where} can't be written, so the nodes are ended: {error.strerror}") from error
    except asyncio.CancelledError:
        _say("ending the nodes")
        return ExitCode.DONE
    finally:
        await cluster.stop()
        where.unlink(missing_ok=True)


async def _wait_serving(cluster: LocalCluster) -> list[str]:
    """Waits until the nodes are ready, and names those that are. Raises ClusterFailed.

    Once the members were changed, some may never be: they have left, or wait for members that are not ours to start.
    After an interrupted restore none is ready, and they must keep running so that the restore can be finished.
    """
    began_s = told_s = time.monotonic()
    while True:
        try:
            await cluster.wait_ready(within_s=LOOK_EVERY_S)
            return cluster.names
        except NodeEnded:
            raise
        except ClusterFailed:
            reasons = {name: why for name, node in cluster.processes.items() if (why := await node.unready_because())}
        now_s = time.monotonic()
        views = {name: await _overview(cluster.processes[name]) for name in reasons}
        is_late = now_s - began_s > EXPLAIN_EVERY_S
        if all(
            view.get("restore_unfinished") or (view.get("epoch", 1) != 1 and (is_late or not is_member(view)))
            for view in views.values()
        ):
            for name, reason in reasons.items():
                _say(f"{name} is {'not ready' if is_member(views[name]) else 'no member'}, and runs on: {reason}")
            return cluster.others(*reasons)
        name, reason = next(iter(reasons.items()))
        if now_s - began_s > READY_WITHIN_S:
            raise ClusterFailed(f"{name} was not ready within {READY_WITHIN_S:g} s: {reason}")
        if now_s - told_s > EXPLAIN_EVERY_S:
            told_s = now_s
            _say(f"waiting for {name}: {reason}")


async def _overview(node: NodeProcess) -> Mapping[str, Any]:
    """How it sees its cluster; empty where it does not say."""
    status, body = await node.page(CLUSTER)
    return dict(json.loads(body)) if status == 200 else {}


async def _revived(node: NodeProcess, after_s: float | None) -> bool:
    """Waits for the node's end, and starts it again. False when the dead shall stay dead. Raises CommandFailed."""
    name = node.plan.name
    pid = node.pid
    how = await node.ended()
    _say(f"{name} (pid {pid}) died: {how}; it wrote last:{node.last_words() or ' nothing'}")
    if after_s is None:
        _say(f"{name} stays dead, as --restart-after never wishes")
        return False
    _say(f"{name} starts again in {after_s:g} s")
    await asyncio.sleep(after_s)
    try:
        await node.start()
    except OSError as error:
        raise CommandFailed(f"{name} can't be started again, so the nodes are ended: {error}") from error
    _say(f"{name} is started again (pid {node.pid})")
    return True


def _say(text: str) -> None:
    note(f"kvstore dev: {text}")


def _write_cluster(where: Path, layout: Layout, cluster: LocalCluster) -> None:
    """Says where the nodes are; pid is null for one that is dead for now."""
    nodes = [
        {
            "name": name,
            "http": cluster.urls[name],
            "peer": f"{HOST}:{layout.peer_port(index)}",
            "pid": node.pid,
            "data": str(node.plan.folder),
        }
        for index, (name, node) in enumerate(cluster.processes.items())
    ]
    write_json(where, {"nodes": nodes})


def _how_to_talk(layout: Layout, serving: list[NodeProcess], folder: Path, seconds: float) -> str:
    """One curl per level, each through another node where there are three."""
    if not serving:
        return (
            f"The nodes in {folder} run, and none is ready: start the members that have joined, or finish the restore "
            "if one was interrupted. Ctrl-C ends them."
        )
    addresses = [node.url.removeprefix("http://") for node in serving]
    urls = [f"{serving[index % len(serving)].url}/v1/kv/greeting" for index in range(3)]
    elsewhere = "" if layout.base_port == Layout().base_port else f" --endpoints {','.join(addresses)}"
    curl = "curl -i"
    if root := serving[0].own.setting("root_token_file"):
        curl += f" -H @<(sed 's/^/Authorization: Bearer /' {shlex.quote(root)})"
        elsewhere += f" --token-file {shlex.quote(root)}"
    count, whose = (f"{len(serving)} nodes are", "Their") if len(serving) > 1 else ("One node is", "Its")
    return f"""{count} ready after {seconds:.1f} s. {whose} data is in {folder}.

  strong    {curl} -X PUT '{urls[0]}' -d 'hello'
  weak      {curl} '{urls[1]}?consistency=weak'
  eventual  {curl} -X PUT '{urls[2]}?consistency=eventual' -d 'hello again'

The console is at {serving[0].url}/ui
`kvstore status{elsewhere}` shows the members. Ctrl-C ends them; the data stays."""
