"""Knocking: how a node learns a cluster's topology without being let in, and says that it would like to be.

It is the handshake with nobody's name as the one that is dialled; its last word, Rejected, brings the topology.
"""

from __future__ import annotations

import asyncio
import secrets

from kvstore.cluster.link.frames import FRAME_BYTES_MAX, FramedConnection, ProtocolError
from kvstore.cluster.link.handshake import (
    ANYBODY,
    NONCE_BYTES,
    WRONG_SECRET,
    Hello,
    Identity,
    Proof,
    Rejected,
    Welcome,
    decode_greeting,
    encode_greeting,
    is_proof,
    prove,
)
from kvstore.cluster.link.resolver import resolve
from kvstore.cluster.link.tls import Tls, TlsFailed, connect
from kvstore.cluster.link.tls_failures import HTTP_ANSWERS
from kvstore.cluster.membership.topology import Topology, decode_topology
from kvstore.cluster.runtime.tasks import settle

KNOCK_S = 1.5


async def knock(
    host: str,
    port: int,
    identity: Identity,
    secret: bytes,
    waits_at: tuple[str, int] | None = None,
    tls: Tls | None = None,
) -> Topology | str:
    """The topology of the member at that peer address, or why it can't be had.

    waits_at: this node's own peer address, if it asks to be admitted.
    """
    connection = _Knock(Hello(identity, ANYBODY, secrets.token_bytes(NONCE_BYTES)), secret, waits_at)
    return await _told(connection, host, port, tls)


async def who_listens(host: str, port: int, identity: Identity) -> Identity | None:
    """Who the node at that peer address says it is, to one without secret or certificate: nothing proves it."""
    connection = _Knock(Hello(identity, ANYBODY, secrets.token_bytes(NONCE_BYTES)), b"", None)
    await _told(connection, host, port, None)
    return connection.listener


async def _told(connection: _Knock, host: str, port: int, tls: Tls | None) -> Topology | str:
    try:
        addresses = await resolve(host)  # A slow lookup must not use up the timeout.
        async with asyncio.timeout(KNOCK_S):
            await connect(connection, addresses, port, tls)
            return await connection.told
    except TimeoutError:
        return "it does not answer in time"
    except (OSError, ValueError) as error:  # ValueError: a host name that can't be one
        return getattr(error, "strerror", None) or str(error)
    finally:
        connection.fail("this was all to be known")


class _Knock(FramedConnection):
    def __init__(self, hello: Hello, secret: bytes, waits_at: tuple[str, int] | None) -> None:
        super().__init__()
        self._hello = hello
        self._secret = secret
        self._waits_at = waits_at
        self._is_proved = False
        self.listener: Identity | None = None
        self.told: asyncio.Future[Topology | str] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.send_frame(encode_greeting(self._hello))

    def data_received(self, data: bytes) -> None:
        if not self._is_proved and data.startswith(b"HTTP/"):
            self.fail(HTTP_ANSWERS.words)
        else:
            super().data_received(data)

    def frame_received(self, frame: bytes | bytearray) -> None:
        match decode_greeting(frame):
            case Welcome(identity, nonce, proof):
                self.listener = identity
                self.check_certificate(identity.name)
                said = (self._hello, identity, nonce)
                if not is_proof(proof, self._secret, "listener", *said):
                    raise ProtocolError(WRONG_SECRET)
                self._is_proved = True
                self.frame_bytes_max = FRAME_BYTES_MAX
                self.send_frame(encode_greeting(Proof(prove(self._secret, "dialler", *said), peer=self._waits_at)))
            case Rejected(reason) if not self._is_proved and reason.startswith("it belongs to another cluster"):
                # Later versions ask of who knocks only for the secret at this point.
                self.fail("it runs a version whose members are fixed; upgrade all nodes first")
            case Rejected(reason, topology):
                settle(
                    self.told, decode_topology(topology) if topology and self._is_proved else f"it refused: {reason}"
                )
            case _:
                raise ProtocolError("it broke the order of the handshake")

    def fail(self, reason: str) -> None:
        settle(self.told, reason)
        if self.transport is not None:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        settle(self.told, str(exc) if isinstance(exc, TlsFailed) else "it closed the connection")
