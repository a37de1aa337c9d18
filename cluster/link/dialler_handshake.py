"""The connecting side of the handshake between two nodes, used both to reach members and to fetch a topology."""

import asyncio

from kvstore.cluster.link.frames import FRAME_BYTES_MAX, FramedConnection, PeerProtocolError
from kvstore.cluster.link.handshake import (
    ANY_NODE,
    DIALLER_ROLE,
    LISTENER_ROLE,
    OUT_OF_ORDER,
    RELEASE_TOO_OLD,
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
    find_proven_secret,
)
from kvstore.cluster.membership.founding import ClusterClaim
from kvstore.cluster.protocol.versions import PREVIOUS_PROTOCOL


class DiallingConnection(FramedConnection):
    """Base class for connections that this node opens. It sends Hello and verifies the listener's Welcome.

    A subclass passes each frame of the handshake to handle_handshake(), and decides in the `on_` methods how the
    handshake ends.
    """

    _hello: Hello
    _shared_secret: bytes
    """The secret that the listener has proved, and that this node proves in return."""

    def __init__(self, secrets: tuple[bytes, ...]) -> None:
        super().__init__()
        self._secrets = secrets
        self.claimed_identity: NodeIdentity | None = None
        """The identity that the listening node claimed in its handshake reply. It may not be authenticated yet."""
        self.identity: NodeIdentity | None = None
        """The identity of the listening node, once that node has proved that it knows the cluster secret."""

    def make_hello(self) -> Hello:
        """Return the first message of the handshake, with a fresh nonce."""
        raise NotImplementedError

    def on_authenticated(self, welcome: Welcome) -> None:
        """Continue the handshake after the other node has proved that it knows the cluster secret, usually with
        send_proof().
        """
        raise NotImplementedError

    def on_rejected(self, rejection: HandshakeRejected) -> None:
        """Handle the other node's rejection of the handshake.

        A topology in the rejection may be trusted only if that node is authenticated, which means that `self.identity`
        is set.
        """
        raise NotImplementedError

    def on_ready(self, identity: NodeIdentity, claim: ClusterClaim, protocol: int) -> None:
        """Handle HandshakeReady, the other node's confirmation that the handshake has succeeded.

        Only connections that send requests expect this message.
        """
        raise PeerProtocolError(OUT_OF_ORDER)

    def on_too_old(self) -> None:
        """End the handshake with an authenticated node that is older than the previous release."""
        raise PeerProtocolError(RELEASE_TOO_OLD)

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
            if message.second_proof is None:
                self.on_too_old()
            else:
                self.identity = message.identity
                self.on_authenticated(message)
        elif isinstance(message, HandshakeReady) and self.identity is not None:
            if message.claim is None or message.protocol < PREVIOUS_PROTOCOL:
                self.on_too_old()
            else:
                self.on_ready(self.identity, message.claim, message.protocol)
        else:
            raise PeerProtocolError(OUT_OF_ORDER)

    def send_proof(
        self,
        welcome: Welcome,
        epoch: int,
        own_address: tuple[str, int] | None,
        claim: ClusterClaim | None = None,
        asked: str = "",
        *,
        sought: str = "",
    ) -> None:
        """Prove to the other node that this node knows the cluster secret, and lift the handshake's limit on frame
        size.
        """
        self.frame_bytes_max = FRAME_BYTES_MAX
        proof = compute_proof(self._shared_secret, DIALLER_ROLE, self._hello, welcome.identity, welcome.nonce)
        self.send_frame(encode_handshake(Proof(proof, epoch, own_address, claim=claim, asked=asked, sought=sought)))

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
        proofs = welcome.proof, welcome.second_proof or b""
        secret = find_proven_secret(proofs, self._secrets, LISTENER_ROLE, hello, listener, welcome.nonce)
        if secret is None:
            raise PeerProtocolError(WRONG_SECRET)
        self._shared_secret = secret
