"""The command line of the benchmarks across sites."""

import os
import signal
import sys

import click

from loadtests.bench.client import etcd_unavailable_reason
from loadtests.bench.sites.bounded_reads import BOUNDED_S, print_bounded_reads
from loadtests.bench.sites.counters import print_counters
from loadtests.bench.sites.outages import CUT_OFF_S, FAILOVER_S, print_cut_off, print_failover
from loadtests.bench.sites.regions import print_regions
from loadtests.bench.sites.round_trips import print_round_trips

PARTS = ("round-trips", "counters", "bounded", "failover", "cut-off", "regions")
POSITIVE = click.FloatRange(0, min_open=True)


@click.command(context_settings={"show_default": True})
@click.argument("parts", nargs=-1, type=click.Choice(PARTS))
@click.option("--rtt-ms", type=POSITIVE, default=60.0, help="The round trip time between two sites.")
@click.option("--keys", type=click.IntRange(1), default=20, help="Keys per site in round-trips, counters and regions.")
@click.option(
    "--seconds",
    type=POSITIVE,
    help=f"The length of a run. [default: {BOUNDED_S:g} in bounded, "
    f"{FAILOVER_S:g} in failover, {CUT_OFF_S:g} in cut-off]",
)
def main(parts: tuple[str, ...], rtt_ms: float, keys: int, seconds: float | None) -> None:
    """Measure kvstore and etcd with one member at each of three sites. All parts run unless some are named.

    Proxies on this machine delay the traffic between the sites. `regions` measures only kvstore, with seven members.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # This lets the clusters be stopped.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"  # gRPC's fork handlers can abort a child before it runs its program.
    stores = ["kvstore", "etcd"]
    if missing := etcd_unavailable_reason():
        click.echo(f"{missing}, so only kvstore is measured.", err=True)
        stores.remove("etcd")
    for part in parts or PARTS:
        click.echo(f"Measuring {part}.", err=True)
        if part == "round-trips":
            print_round_trips(stores, rtt_ms, keys)
        elif part == "counters":
            print_counters(rtt_ms, keys)
        elif part == "bounded":
            print_bounded_reads(rtt_ms, seconds or BOUNDED_S)
        elif part == "regions":
            print_regions(rtt_ms, keys)
        elif part == "failover":
            print_failover(stores, rtt_ms, seconds or FAILOVER_S)
        else:
            print_cut_off(rtt_ms, seconds or CUT_OFF_S)
