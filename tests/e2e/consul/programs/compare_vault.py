"""Prints Vault's write rate and takeover time on the gateway and on a real Consul. Run it with `make bench-vault`.

Each store has three servers that write to disk, without TLS or tokens. Vault has its default settings.
"""

import argparse
import io
import statistics
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.e2e.consul.programs.vault import running_vault
from tests.support.cluster_harness import ClusterHarness
from tests.support.consul_agent import consul_cluster
from tests.support.consul_gateway import ConsulApi, GatewayProcess
from tests.support.requirements import require_program

WRITES = 640


@contextmanager
def gateways(directory: Path) -> Iterator[list[ConsulApi]]:
    with ClusterHarness(directory) as cluster, ExitStack() as stack:
        yield [stack.enter_context(GatewayProcess(cluster.endpoints)) for _ in range(2)]


def measure(store: str) -> tuple[float, float, float]:
    """Return the writes per second with 1 and 16 callers, and the seconds of a takeover."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="kvstore-vault-")))
        apis = stack.enter_context((gateways if store == "kvstore" else consul_cluster)(directory / store))
        addresses = [f"127.0.0.1:{api.port}" for api in apis[:2]]
        active, standby = stack.enter_context(running_vault(require_program("vault"), addresses, directory))
        one, many = (active.write_secrets(f"by-{callers}", callers, WRITES // callers) for callers in (1, 16))
        return one, many, standby.take_over_from(active)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.consul.programs.compare_vault", description=__doc__)
    parser.add_argument("--runs", type=int, default=3, help="runs on each store, a minute or two each (default: 3)")
    runs = max(1, parser.parse_args().runs)
    print("| store | writes/s, 1 caller | writes/s, 16 callers | takeovers, s |\n|---|--:|--:|--:|")
    for store in ("kvstore", "Consul"):
        try:
            with redirect_stdout(io.StringIO()):  # Vault's log is printed when it stops.
                one, many, takeovers_s = zip(*(measure(store) for _ in range(runs)), strict=True)
        except pytest.skip.Exception as error:
            sys.exit(str(error))
        takeovers = ", ".join(f"{seconds:.0f}" for seconds in takeovers_s)
        print(f"| {store} | {statistics.median(one):.0f} | {statistics.median(many):.0f} | {takeovers} |", flush=True)


if __name__ == "__main__":
    main()
