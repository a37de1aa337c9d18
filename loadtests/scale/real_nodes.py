"""Starts a large cluster of real nodes on this machine, and measures and checks it. Prints a Markdown table.

`kvstore verify` runs while nodes are killed. Then three nodes join, three leave, and the cluster is backed up.
"""

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import click

import kvstore
from kvstore.loadtest.fresh_cluster import LoadCluster
from kvstore.tools.local.cluster import Layout, plain_environment
from loadtests.bench.systems import cpu_s, rss_mib

ZONES = ("a", "b", "c")
IDLE_S = 5.0
KEYS = 20_000


@contextmanager
def _timed(step: str) -> Iterator[None]:
    began_s = time.monotonic()
    yield
    print(f"| {step} | {time.monotonic() - began_s:.0f} s |", flush=True)


def _run(cluster: LoadCluster, members: list[str], directory: Path, seconds: int, rate: int) -> None:
    joiners = cluster.others(*members)
    urls = [cluster.urls[name] for name in members[len(ZONES) :]]

    def start(*words: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-P", "-m", "kvstore", *words, "--endpoints", ",".join(urls)]
        return subprocess.Popen(command, stdout=sys.stderr, env=plain_environment())

    def finish(process: subprocess.Popen[bytes]) -> None:
        if process.wait():
            raise click.ClickException(f"Command failed: {process.args!r}")

    print("| Step | Result |\n|---|--:|")
    with _timed(f"Start and balance {len(members)} nodes"):
        cluster.run(cluster.start(*members))
        cluster.run(cluster.wait_ready(members))
    pids = [node.pid for node in cluster.processes.values() if node.pid is not None]
    before_s = cpu_s(pids)
    time.sleep(IDLE_S)
    print(f"| An idle node | {(cpu_s(pids) - before_s) / IDLE_S / len(pids):.1%} of a core, {rss_mib(pids):.0f} MiB |")
    with _timed(f"Load {KEYS:,} keys"), kvstore.connect(urls, timeout=60) as client:
        client.put_many({f"data/{number}": bytes(255) for number in range(KEYS)})
    verify = start("verify", f"--time={seconds}s", f"--rate={rate}", f"--data={directory}/verify")
    ends_s, kills = time.monotonic() + seconds - 5, 0
    while time.monotonic() < ends_s:
        time.sleep(3)
        victim = members[7 * kills % len(members)]
        cluster.run(cluster.kill(victim))
        kills += 1
        time.sleep(2)
        cluster.run(cluster.start(victim))
        cluster.run(cluster.wait_ready([victim]))
    finish(verify)
    print(f"| `kvstore verify` for {seconds} s, with {kills} nodes killed | valid |")
    cluster.run(cluster.start(*joiners))
    cluster.run(cluster.wait_ready(joiners, only_live=True))
    for step, names in (("join", joiners), ("leave", members[: len(ZONES)])):
        for name in names:
            finish(start("cluster", step, name))
        with _timed(f"Three nodes {step}"):
            finish(start("cluster", "commit"))
    with _timed("Back up"):
        finish(start("backup", f"{directory}/backup"))
    with kvstore.connect(urls, timeout=60) as client:
        if (count := client.count("data/")) != KEYS:
            raise click.ClickException(f"Only {count} of {KEYS} keys are left.")


@click.command(help=__doc__)
@click.option("--nodes", default=30, show_default=True)
@click.option("--seconds", default=30, show_default=True, help="How long `kvstore verify` runs.")
@click.option("--rate", default=30, show_default=True, help="The steps per second of `kvstore verify`.")
@click.option("--base-port", default=24_001, show_default=True)
@click.option("--logs", type=click.Path(path_type=Path), help="A directory for the logs of the nodes.")
def main(nodes: int, seconds: int, rate: int, base_port: int, logs: Path | None) -> None:
    layout = Layout(nodes + len(ZONES), base_port, zones=ZONES, joiners=len(ZONES))
    with TemporaryDirectory(prefix="kvstore-scale-") as directory, asyncio.Runner() as runner:
        cluster = LoadCluster(layout, Path(directory), runner, lambda name: {})
        try:
            _run(cluster, cluster.names[:nodes], Path(directory), seconds, rate)
        finally:
            runner.run(cluster.stop())
            if logs is not None:
                cluster.save_logs(logs)
