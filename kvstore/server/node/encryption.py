"""Sets up TLS on the ports that are configured for it, and warns of settings that weaken the ports' protection."""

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
    """Load the certificates of each TLS port, start watching their files, and return the PortTls objects by port name.

    Raises ConfigError if a file has become invalid since the configuration was validated.
    """
    if not (port_files := files_by_port(partial(getattr, config))):
        return {}
    from kvstore.server.tls.port import PortTls  # noqa: PLC0415 - a node without TLS does not import cryptography

    try:
        ports = {port: PortTls(port, files, config.allow_plaintext) for port, files in port_files.items()}
    except ValueError as error:
        raise ConfigError([str(error)]) from None
    for port, tls in ports.items():
        tasks.spawn(tls.run(), f"watch the certificate files of the {port} port")
        tasks.spawn(tls.reload_on_request(), f"reload the certificate files of the {port} port on request")
    if PEER not in ports and not (config.peer_listen or config.peer).is_loopback:
        log.warning("traffic between nodes is unencrypted although HTTP uses TLS; set --peer-tls-ca to encrypt it")
    if config.allow_plaintext:
        log.warning("unencrypted connections are allowed; remove --allow-plaintext once all nodes and clients use TLS")
    return ports


def warn_of_second_secret(config: NodeConfig) -> None:
    if config.second_secret is not None:
        log.warning("a second cluster secret is accepted; remove --second-secret-file once all nodes have the new one")
