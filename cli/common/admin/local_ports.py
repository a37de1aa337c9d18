"""The port option and the port check for commands that start a cluster on this machine (`dev` and `demo`)."""

from collections.abc import Callable
from typing import Any

import click

from kvstore.cli.common.errors import CommandFailed
from kvstore.cli.common.options import option
from kvstore.tools.local.cluster import HOST, PEER_PORT_OFFSET, Layout, is_free

NODES_MAX = 32
"""The most nodes in a local cluster."""
BASE_PORT_MAX = 65_535 - PEER_PORT_OFFSET - 16
"""The highest base port, at which all HTTP and peer ports of 16 nodes are valid."""


def base_port_option[Decorated: Callable[..., Any]](default_help: str) -> Callable[[Decorated], Decorated]:
    """Return the `--base-port` option. `default_help` is appended to the help text and describes the default."""
    help_text = (
        "HTTP port of the first node. The other nodes use the following ports, and each node's peer port is its HTTP "
        f"port plus {PEER_PORT_OFFSET}. {default_help}"
    )
    return option("--base-port", type=click.IntRange(1, BASE_PORT_MAX), help=help_text)


def refuse_busy_ports(layout: Layout, advice: str) -> None:
    """Raise CommandFailed if a port of the cluster is already in use. The message ends with `advice`."""
    if busy := [port for port in layout.ports() if not is_free(HOST, port)]:
        ports = ", ".join(map(str, busy))
        raise CommandFailed(
            f"Address already in use: {HOST} port {ports}, possibly by another `kvstore dev`. "
            f"Nothing was started; {advice}"
        )
