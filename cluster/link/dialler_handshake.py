"""The dialling side of the peer handshake, shared by connections to members and by topology discovery."""

from __future__ import annotations

import asyncio

from kvstore.cluster.link.frames import FRAME_BYTES_MAX, FramedConnection, PeerProtocolError
from kvstore.cluster.link.handshake import (
    ANY_NODE,
    DIALLER_ROLE,
    LISTENER_ROLE,
    OUT_OF_ORDER,
    WRONG_SECRET,
    HandshakeReady,
    HandshakeRejected,
    Hello,
    NodeIdentity,
    Proof,
    Welcome,
    check_compatible,
    compute_proof,
    decode_handshake,
    encode_handshake,
    is_valid_proof,
)


class DiallingConnection(FramedConnection):
    """Base class for connections that this node opens. It sends Hello and verifies the listener's Welcome.

    A subclass passes each frame of the handshake to handle_handshake(), and decides in the `on_` methods how the
    handshake ends.
    """

    _hello: Hello

    def __init__(self, secret: bytes) -> None:
        super().__init__()
        self._secret = secret
        self.claimed_identity: NodeIdentity | None = None
        """The identity in the listener's Welcome, whether or not the listener has proved it."""
        self.identity: NodeIdentity | None = None
        """The listener's identity, once the listener has proved that it knows the cluster secret."""

    def make_hello(self) -> Hello:
        """Return the first message of the handshake, with a fresh nonce."""
        raise NotImplementedError

    def on_authenticated(self, welcome: Welcome) -> None:
        """Continue after the listener has proved the cluster secret, usually by calling send_proof()."""
        raise NotImplementedError

    def on_rejected(self, rejection: HandshakeRejected) -> None:
        """Handle the listener's rejection. The topology in it may be trusted only if `self.identity` is set."""
        raise NotImplementedError

    def on_ready(self, identity: NodeIdentity) -> None:
        """Handle HandshakeReady from an authenticated listener. Only connections that send requests expect it."""
        raise PeerProtocolError(OUT_OF_ORDER)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake by sending Hello."""
        super().connection_made(transport)
        self._hello = self.make_hello()
        self.send_frame(encode_handshake(self._hello))

    def handle_handshake(self, frame: bytes | bytearray) -> None:
        """Process one handshake message from the listener. Raises PeerProtocolError if the handshake must fail."""
        message = decode_handshake(frame)
        if isinstance(message, HandshakeRejected):
            self.on_rejected(message)
        elif isinstance(message, Welcome) and self.identity is None:
            self.claimed_identity = message.identity
            self._verify(message)
            self.identity = message.identity
            self.on_authenticated(message)
        elif isinstance(message, HandshakeReady) and self.identity is not None:
            self.on_ready(self.identity)
        else:
            raise PeerProtocolError(OUT_OF_ORDER)

    def send_proof(self, welcome: Welcome, epoch: int, own_address: tuple[str, int] | None) -> None:
        """Prove the cluster secret to the listener, and accept frames of full size from now on."""
        self.frame_bytes_max = FRAME_BYTES_MAX
        proof = compute_proof(self._secret, DIALLER_ROLE, self._hello, welcome.identity, welcome.nonce)
        self.send_frame(encode_handshake(Proof(proof, epoch, own_address)))

    def _verify(self, welcome: Welcome) -> None:
        """Raise PeerProtocolError unless the listener is the node that was dialled and knows the cluster secret."""
        hello = self._hello
        listener = welcome.identity
        self.check_certificate(listener.name)
        if hello.dialled != ANY_NODE:
            if (reason := check_compatible(hello.identity, listener)) is not None:
                raise PeerProtocolError(reason)
            if listener.name != hello.dialled:
                raise PeerProtocolError(f"Wrong node: {hello.dialled} was dialled, but {listener.name} answered")
        if not is_valid_proof(welcome.proof, self._secret, LISTENER_ROLE, hello, listener, welcome.nonce):
            raise PeerProtocolError(WRONG_SECRET)
