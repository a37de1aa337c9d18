"""Fetches a cluster's topology from a member's peer port, for a node that is not a member or is behind.

Fetching uses the ordinary handshake between nodes, with ANY_NODE in place of the name of the node to reach. The member
always ends that handshake with HandshakeRejected. The rejection carries the topology if the caller has proved that it
knows the cluster secret. A caller that includes its own peer address also asks to join the cluster. One that
includes its claim (membership/founding.py) gets the member's claim in return, whichever cluster that belongs to.
"""

import asyncio
from dataclasses import dataclass
from secrets import token_bytes

from kvstore.cluster.link.dialler_handshake import DiallingConnection
from kvstore.cluster.link.handshake import (
    ANY_NODE,
    HANDSHAKE_TIMEOUT_S,
    NONCE_BYTES,
    RELEASE_TOO_OLD,
    HandshakeRejected,
    Hello,
    NodeIdentity,
    Welcome,
)
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.link.resolver import resolve
from kvstore.cluster.link.tls import TlsConnectionError, TlsProvider, connect
from kvstore.cluster.link.tls_failures import HTTP_PORT
from kvstore.cluster.membership.founding import ClusterClaim
from kvstore.cluster.membership.topology import Topology, decode_topology
from kvstore.cluster.runtime.tasks import set_result_once

DISCOVERY_TIMEOUT_S = 1.5
"""The time allowed to connect and fetch a topology. It is short because a joining node keeps retrying."""


@dataclass(frozen=True)
class DiscoveryFailure:
    """Describes why a cluster's topology could not be fetched from a peer address."""

    message: str
    is_other_cluster: bool = False
    """True if the contacted node knows the cluster secret, but is a member of a different cluster."""

    def __str__(self) -> str:
        return self.message


async def fetch_topology(
    host: str,
    port: int,
    identity: NodeIdentity,
    secrets: tuple[bytes, ...],
    join_address: tuple[str, int] | None = None,
    tls: TlsProvider | None = None,
) -> Topology | DiscoveryFailure:
    """Return the topology of the member at this peer address, or the reason why it could not be fetched.

    Pass this node's own peer address as `join_address` to ask to be admitted to the cluster.
    """
    return await _discover(_DiscoveryConnection(identity, secrets, join_address), host, port, tls)


async def fetch_identity(
    host: str, port: int, identity: NodeIdentity, tls: TlsProvider | None = None, timeout_s: float | None = None
) -> NodeIdentity | None:
    """Return the identity that the node at this peer address claims, or None if it sends none.

    The caller needs no cluster secret, so the identity is not verified.
    """
    connection = _DiscoveryConnection(identity, (b"",), None)
    await _discover(connection, host, port, tls, timeout_s)
    return connection.claimed_identity


async def fetch_claim(host: str, port: int, name: str, local: LocalNode) -> tuple[str, ClusterClaim] | DiscoveryFailure:
    """Exchange claims with the member `name` at this peer address.

    Return the name and the claim of the node that answered, or the reason why no node with valid credentials did.
    """
    connection = _ClaimConnection(local, name)
    result = await _discover(connection, host, port, local.tls, HANDSHAKE_TIMEOUT_S)
    identity, reply = connection.identity, connection.reply
    if identity is None or reply is None or reply.claim is None:
        return result if isinstance(result, DiscoveryFailure) else DiscoveryFailure(RELEASE_TOO_OLD)
    return identity.name, reply.claim


async def fetch_process_in_use(
    host: str, port: int, member: NodeIdentity, name: str, local: LocalNode
) -> NodeIdentity | None:
    """Ask the process `member` at this peer address which process it has a working connection to as the member `name`.

    Return None if it has no such connection or does not answer.
    """
    connection = _ProcessQueryConnection(local, name)
    await _discover(connection, host, port, local.tls)
    return connection.reply.found if connection.reply and member.is_same_process(connection.identity) else None


async def _discover(
    connection: _DiscoveryConnection, host: str, port: int, tls: TlsProvider | None, timeout_s: float | None = None
) -> Topology | DiscoveryFailure:
    try:
        addresses = await resolve(host)  # A slow lookup must not use up the timeout.
        async with asyncio.timeout(timeout_s or DISCOVERY_TIMEOUT_S):
            await connect(connection, addresses, port, tls)
            return await connection.result
    except TimeoutError:
        return DiscoveryFailure("Timeout: the peer did not answer in time")
    except (OSError, ValueError) as error:  # An invalid host name raises ValueError.
        return DiscoveryFailure(getattr(error, "strerror", None) or str(error))
    finally:
        connection.fail("Discovery has finished")


class _DiscoveryConnection(DiallingConnection):
    """A connection to another node that runs the handshake only to fetch that node's cluster topology."""

    def __init__(
        self, own_identity: NodeIdentity, secrets: tuple[bytes, ...], join_address: tuple[str, int] | None
    ) -> None:
        super().__init__(secrets)
        self._own_identity = own_identity
        self._join_address = join_address
        self.reply: HandshakeRejected | None = None
        self.result: asyncio.Future[Topology | DiscoveryFailure] = asyncio.get_running_loop().create_future()

    def make_hello(self) -> Hello:
        return Hello(self._own_identity, ANY_NODE, token_bytes(NONCE_BYTES))

    def data_received(self, data: bytes) -> None:
        if self.identity is None and data.startswith(b"HTTP/"):
            self.fail(HTTP_PORT.message)
        else:
            super().data_received(data)

    def frame_received(self, frame: bytes | bytearray) -> None:
        self.handle_handshake(frame)

    def on_authenticated(self, welcome: Welcome) -> None:
        self.send_proof(welcome, 0, self._join_address)

    def on_rejected(self, rejection: HandshakeRejected) -> None:
        self.reply = rejection
        if self.identity is not None and rejection.topology:
            set_result_once(self.result, decode_topology(rejection.topology))
        else:
            failure = DiscoveryFailure(f"Rejected by the peer: {rejection.reason}", rejection.is_other_cluster)
            set_result_once(self.result, failure)

    def fail(self, reason: str) -> None:
        set_result_once(self.result, DiscoveryFailure(reason))
        if self.transport is not None:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        reason = str(exc) if isinstance(exc, TlsConnectionError) else "Connection closed by the peer"
        set_result_once(self.result, DiscoveryFailure(reason))


class _ClaimConnection(_DiscoveryConnection):
    """A connection to another node that runs the handshake only to exchange claims."""

    def __init__(self, local: LocalNode, asked: str) -> None:
        super().__init__(local.identity(), local.secrets, None)
        self._local = local
        self._asked = asked

    def on_authenticated(self, welcome: Welcome) -> None:
        self.send_proof(welcome, 0, None, self._local.claim(), self._asked)


class _ProcessQueryConnection(_DiscoveryConnection):
    """A connection to a member that runs the handshake only to ask about the process of another member."""

    def __init__(self, local: LocalNode, sought: str) -> None:
        super().__init__(local.identity(), local.secrets, None)
        self._sought = sought

    def on_authenticated(self, welcome: Welcome) -> None:
        self.send_proof(welcome, 0, None, sought=self._sought)
