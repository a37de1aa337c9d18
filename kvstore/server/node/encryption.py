"""Sets TLS going on the ports that have it, and says what stays in the clear."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import structlog

from kvstore.cluster.runtime.tasks import Tasks
from kvstore.server.config.node_config import ConfigError, NodeConfig
from kvstore.server.tls.files import PEER, files_by_port

if TYPE_CHECKING:
    from kvstore.server.tls.port import PortTls

log = structlog.get_logger()


def start_tls(config: NodeConfig, tasks: Tasks) -> dict[str, PortTls]:
    """By port. Raises ConfigError where files have gone bad since the settings were read."""
    if not (named := files_by_port(partial(getattr, config))):
        return {}
    from kvstore.server.tls.port import PortTls  # noqa: PLC0415 - only who has TLS pays for it

    try:
        ports = {port: PortTls(port, files, config.allow_plaintext) for port, files in named.items()}
    except ValueError as fault:
        raise ConfigError([str(fault)]) from None
    for port, tls in ports.items():
        tasks.spawn(tls.run(), f"follow the certificates for {port}")
    if PEER not in ports and not (config.peer_listen or config.peer).is_loopback:
        log.warning("HTTP has TLS, but keys and values go to the other nodes in the clear; see --peer-tls-ca")
    if config.allow_plaintext:
        log.warning("connections without TLS are let in, too; take --allow-plaintext away once all have changed")
    return ports
