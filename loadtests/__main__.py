"""The command line of all load tests and benchmarks: `python -m loadtests COMMAND`."""

import pkgutil
import signal
import sys

import click

COMMANDS = {
    "locust": ("locust_run:main", "Run a Locust load test and check its thresholds."),
    "cases": ("bench.command:main", "Compare requests over plain HTTP with etcd."),
    "calls": ("bench.client:calls_command", "Compare the Python client's call rates with etcd."),
    "work": ("bench.work.command:main", "Count the work of each call, or compare two commits."),
    "cpu": ("bench.client:cpu_command", "Measure the Python client's processor time per get."),
    "contention": ("bench.contention:main", "Measure calls that compete for the same keys."),
    "cli": ("bench.startup:main", "Time short commands of the command line."),
    "embedded": ("bench.embedded:main", "Compare the embedded file with diskcache."),
    "watches": ("watches:main", "Measure the delay and memory use of watches."),
    "mirrors": ("bench.mirrors:main", "Measure the reads, the age and the cost of mirrors."),
    "consul": ("bench.consul:main", "Time blocking queries on the Consul gateway."),
    "limits": ("bench.rate_limits:main", "Measure latency beside a token over its rate limit."),
    "sick": ("bench.sick_member:main", "Measure puts while one member is sick."),
    "floods": ("bench.floods:main", "Flood a cluster beside a lock holder and other bystanders."),
    "sites": ("bench.sites.command:main", "Compare a cluster at three sites with etcd."),
    "optimisations": ("bench.optimisations.command:main", "Measure the gain of each optimisation."),
    "bulk": ("bench.many_keys.bulk:command", "Compare work on many keys with etcd."),
    "scale": ("bench.many_keys.scale:command", "Load, restart, back up and restore millions of keys."),
    "queue": ("bench.many_keys.queue:command", "Fill and drain queues, and show the disk usage."),
    "interference": ("bench.many_keys.interference:command", "Measure the latency of requests during bulk jobs."),
    "dead": ("bench.many_keys.dead:command", "Time a listing behind deleted or expired keys."),
    "copies": ("copies:main", "Measure a live migration to etcd."),
    "throughput": ("scale.throughput:main", "Compare one large cluster with several small ones."),
    "large-cluster": ("scale.real_nodes:main", "Start, check and change a cluster of 30 nodes."),
    "placement": ("scale.command:main", "Rewrite the placement table in docs/design/scale.md."),
}
"""The location of each command in this package, and its line in `--help`."""


class LazyGroup(click.Group):
    """A click group that imports only the command that runs, so that no command needs the libraries of another."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        location, _ = COMMANDS[cmd_name]
        return pkgutil.resolve_name(f"loadtests.{location}")

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, summary) for name, (_, summary) in COMMANDS.items()])

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Default to `locust`. Its arguments start with an option or with the capitalised name of a user class."""
        names_command = bool(args) and (args[0] == "--help" or args[0][:1].islower())
        return super().parse_args(ctx, args if names_command else ["locust", *args])


@click.group(cls=LazyGroup, context_settings={"show_default": True})
def main() -> None:
    """Run a load test or a benchmark. Each one starts its own servers on this machine.

    The default command is `locust`.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # This lets the clusters be stopped.


if __name__ == "__main__":
    main()
