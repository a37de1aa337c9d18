"""The handshake: who are you, and do you know the secret?

    dialler  -> Hello       who I am, whom I dialled, a nonce
    listener -> Welcome     who I am, a nonce, proof that I know the secret; or Rejected, and why
    dialler  -> Proof       proof that I know it too
    listener -> Ready       or Rejected

Both prove the shared secret by an HMAC over both nonces and both identities, in two directions that can't be
exchanged, so neither a recorded handshake nor one reflected to its sender opens anything. What follows is
encrypted and signed only where all of it runs in TLS (tls.py); there each side's certificate must name it.

A copy of a node's folder has its name, its cluster and its secret. So before Ready the listener looks who answers at
the address at which the members know the dialler: a member is who answers there, and nobody else (why_turned_away).
"""

from __future__ import annotations

import codecs
import hmac
import json
from hashlib import sha256

import msgspec

from kvstore.cluster.protocol.versions import REBALANCING_PROTOCOL, STATIC_MEMBERSHIP_PROTOCOL

PROTOCOL_VERSION = STATIC_MEMBERSHIP_PROTOCOL
"""What a node says of itself until members have changed; then REBALANCING_PROTOCOL, which older nodes refuse."""
ANY_NODE = ""
"""Is dialled by who only knocks: see knocking.py."""
WRONG_SECRET = "it does not know the cluster secret; give all nodes the same --cluster-secret-file"
TLS_ONLY = "it speaks only TLS with its peers; give this node a certificate and --peer-tls-ca"
TLS_UNEXPECTED = "it speaks TLS, and this node has none for its peers; see --peer-tls-ca"
NONCE_BYTES = 16
HANDSHAKE_TIMEOUT_S = 5.0
"""A connection that has not finished by then is closed."""
HTTP_METHODS = (b"GET ", b"HEAD ", b"PUT ", b"POST ", b"DELETE ", b"PATCH ", b"OPTIONS ")
"""As the length of a frame each of them is far beyond what a stranger may send."""
_BOM_ENCODINGS = ("utf-8-sig", "utf-16", "utf-32")
"""Encodings that a byte order mark shows; without one, random bytes may look like UTF-16."""


class NodeIdentity(msgspec.Struct, frozen=True, array_like=True):
    """How a node introduces itself."""

    protocol: int
    cluster_id: str
    """Of a node that has never belonged to any, the name of the cluster that it looks for."""
    name: str
    incarnation: str
    """Of its folder and, behind a dot, of this run of its process: in one field, for older nodes have no other."""
    zone: str
    http: str
    """host:port where applications reach it."""

    def is_same_process(self, other: NodeIdentity | str | None) -> bool:
        """Whether that is the same process: protocol and zone change while it runs."""
        return isinstance(other, NodeIdentity) and (other.name, other.incarnation) == (self.name, self.incarnation)

    @property
    def data_dir_incarnation(self) -> str:
        """The incarnation of its folder."""
        return self.incarnation.partition(".")[0]


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The dialler's first word."""

    identity: NodeIdentity
    dialled: str
    """The name of the node it believes it called."""
    nonce: bytes


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The listener's answer."""

    identity: NodeIdentity
    nonce: bytes
    proof: bytes


class Proof(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The dialler's second word."""

    proof: bytes
    epoch: int = 0
    peer: tuple[str, int] | None = None
    """Where it is reached: a listener that is behind, and does not know it yet, can ask there for that epoch."""


class HandshakeReady(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Requests may come."""


class HandshakeRejected(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """No, and why."""

    reason: str
    topology: bytes = b""
    """For one that has proved the secret."""


HandshakeMessage = Hello | Welcome | Proof | HandshakeReady | HandshakeRejected
encode_handshake = msgspec.msgpack.Encoder().encode
decode_handshake = msgspec.msgpack.Decoder(Hello | Welcome | Proof | HandshakeReady | HandshakeRejected).decode


def compute_proof(secret: bytes, role: str, hello: Hello, listener: NodeIdentity, listener_nonce: bytes) -> bytes:
    """The proof of the secret in one role ("dialler" or "listener"), over all that was said."""
    transcript = msgspec.msgpack.encode([role, hello, listener, listener_nonce])
    is_older_release = "." not in hello.identity.incarnation or "." not in listener.incarnation
    return hmac.new(secret if is_older_release else _normalize_secret(secret), transcript, sha256).digest()


def _normalize_secret(secret: bytes) -> bytes:
    """The same for each way to save one text: as UTF-8, with a byte order mark, as UTF-16. Other bytes as they are.

    Older nodes take every file's bytes as they are, and must be met while a cluster is upgraded.
    """
    encoding = json.detect_encoding(secret)
    if encoding == "utf-8":
        return secret
    try:  # white space was taken from its end, and that may have left half a character
        text = codecs.getincrementaldecoder(encoding)().decode(secret)
    except UnicodeDecodeError:
        return secret
    return text.strip().encode() if encoding in _BOM_ENCODINGS or text.isascii() else secret


def is_valid_proof(
    proof: bytes, secret: bytes, role: str, hello: Hello, listener: NodeIdentity, listener_nonce: bytes
) -> bool:
    """Whether this is that proof, in constant time."""
    return hmac.compare_digest(proof, compute_proof(secret, role, hello, listener, listener_nonce))


def check_caller_identity(name: str, address: str, caller: NodeIdentity, found: NodeIdentity | str) -> str | None:
    """Why the caller, who has proved the secret, is not the member of that name; None when he is.

    found: who answers at the address at which the members know that one, or why nobody does.
    """
    if caller.is_same_process(found):
        return None
    finding = f"nobody answers there ({found})" if isinstance(found, str) else "another process answers there"
    return (
        f"{name} is the node at {address}, and {finding}: this one works on a copy of its folder, or has moved. "
        "It takes part in nothing here. To make a cluster of its own of copies, start each of them with "
        "--new-cluster; for a node that has moved there is `kvstore cluster address`"
    )


def check_compatible(own: NodeIdentity, other: NodeIdentity) -> str | None:
    """Why two nodes can't talk, in words for a log; None when they can."""
    if other.protocol not in (STATIC_MEMBERSHIP_PROTOCOL, REBALANCING_PROTOCOL):
        return f"it speaks protocol {other.protocol}, this node {own.protocol}; run the same version on both"
    if other.cluster_id != own.cluster_id:
        return (
            "it belongs to another cluster; compare --cluster-name, --members, --replicas, --partitions and "
            "--new-cluster of both, or the data folder is from another cluster; a node that comes later needs --join"
        )
    if other.name == own.name:
        return f"it has this node's own name {own.name!r}; two processes run as one member"
    return None


def peer_port_response(node: NodeIdentity, scheme: str) -> bytes:
    """What an application is told that takes this port for the one of HTTP."""
    detail = f"This port of {node.name} is for its peers, the other nodes; applications ask {scheme}://{node.http}."
    return misdirected_response("A port for peers", detail)


def misdirected_response(title: str, detail: str) -> bytes:
    """A whole answer of HTTP to a request that nobody has read: 421 (RFC 9110, 15.5.20)."""
    fields = {
        "type": "urn:kvstore:misdirected",
        "title": title,
        "status": 421,
        "detail": detail,
        "code": "misdirected",
        "outcome": "not-applied",
    }
    body = msgspec.json.encode(fields) + b"\n"
    headers = "HTTP/1.1 421 Misdirected Request\r\nContent-Type: application/problem+json\r\nConnection: close"
    return f"{headers}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body
