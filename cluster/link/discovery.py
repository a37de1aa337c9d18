"""Knocking: how a node learns a cluster's topology without being let in, and says that it would like to be.

It is the handshake with nobody's name as the one that is dialled; its last word, Rejected, brings the topology.
"""

from __future__ import annotations

import asyncio
import secrets

from kvstore.cluster.link.frames import FRAME_BYTES_MAX, FramedConnection, PeerProtocolError
from kvstore.cluster.link.handshake import (
    ANY_NODE,
    NONCE_BYTES,
    WRONG_SECRET,
    HandshakeRejected,
    Hello,
    NodeIdentity,
    Proof,
    Welcome,
    compute_proof,
    decode_handshake,
    encode_handshake,
    is_valid_proof,
)
from kvstore.cluster.link.resolver import resolve
from kvstore.cluster.link.tls import TlsConnectionError, TlsProvider, connect
from kvstore.cluster.link.tls_failures import HTTP_PORT
from kvstore.cluster.membership.topology import Topology, decode_topology
from kvstore.cluster.runtime.tasks import set_result_once

DISCOVERY_TIMEOUT_S = 1.5


async def fetch_topology(
    host: str,
    port: int,
    identity: NodeIdentity,
    secret: bytes,
    join_address: tuple[str, int] | None = None,
    tls: TlsProvider | None = None,
) -> Topology | str:
    """The topology of the member at that peer address, or why it can't be had.

    waits_at: this node's own peer address, if it asks to be admitted.
    """
    connection = _Knock(Hello(identity, ANY_NODE, secrets.token_bytes(NONCE_BYTES)), secret, join_address)
    return await _told(connection, host, port, tls)


async def fetch_identity(host: str, port: int, identity: NodeIdentity) -> NodeIdentity | None:
    """Who the node at that peer address says it is, to one without secret or certificate: nothing proves it."""
    connection = _Knock(Hello(identity, ANY_NODE, secrets.token_bytes(NONCE_BYTES)), b"", None)
    await _told(connection, host, port, None)
    return connection.listener


async def _told(connection: _Knock, host: str, port: int, tls: TlsProvider | None) -> Topology | str:
    try:
        addresses = await resolve(host)  # A slow lookup must not use up the timeout.
        async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
            await connect(connection, addresses, port, tls)
            return await connection.told
    except TimeoutError:
        return "it does not answer in time"
    except (OSError, ValueError) as error:  # ValueError: a host name that can't be one
        return getattr(error, "strerror", None) or str(error)
    finally:
        connection.fail("this was all to be known")


class _Knock(FramedConnection):
    def __init__(self, hello: Hello, secret: bytes, join_address: tuple[str, int] | None) -> None:
        super().__init__()
        self._hello = hello
        self._secret = secret
        self._waits_at = join_address
        self._is_proved = False
        self.listener: NodeIdentity | None = None
        self.told: asyncio.Future[Topology | str] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.send_frame(encode_handshake(self._hello))

    def data_received(self, data: bytes) -> None:
        if not self._is_proved and data.startswith(b"HTTP/"):
            self.fail(HTTP_PORT.message)
        else:
            super().data_received(data)

    def frame_received(self, frame: bytes | bytearray) -> None:
        match decode_handshake(frame):
            case Welcome(identity, nonce, proof):
                self.listener = identity
                self.check_certificate(identity.name)
                said = (self._hello, identity, nonce)
                if not is_valid_proof(proof, self._secret, "listener", *said):
                    raise PeerProtocolError(WRONG_SECRET)
                self._is_proved = True
                self.frame_bytes_max = FRAME_BYTES_MAX
                self.send_frame(
                    encode_handshake(Proof(compute_proof(self._secret, "dialler", *said), peer=self._waits_at))
                )
            case HandshakeRejected(reason) if not self._is_proved and reason.startswith(
                "it belongs to another cluster"
            ):
                # Later versions ask of who knocks only for the secret at this point.
                self.fail("it runs a version whose members are fixed; upgrade all nodes first")
            case HandshakeRejected(reason, topology):
                set_result_once(
                    self.told, decode_topology(topology) if topology and self._is_proved else f"it refused: {reason}"
                )
            case _:
                raise PeerProtocolError("it broke the order of the handshake")

    def fail(self, reason: str) -> None:
        set_result_once(self.told, reason)
        if self.transport is not None:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        set_result_once(self.told, str(exc) if isinstance(exc, TlsConnectionError) else "it closed the connection")
