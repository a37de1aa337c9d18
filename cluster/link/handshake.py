"""The messages and checks of the peer handshake, in which two nodes identify and authenticate each other.

    dialler  -> Hello            its identity, the name of the node that it dialled, and a nonce
    listener -> Welcome          its identity, a nonce, and proof of the cluster secret; or HandshakeRejected
    dialler  -> Proof            proof of the cluster secret
    listener -> HandshakeReady   or HandshakeRejected

Each proof is an HMAC over both nonces, both identities and the sender's role, so a handshake can be neither replayed
nor reflected back to its sender. Later traffic is encrypted and signed only if the connection uses TLS (tls.py). With
TLS, each node's certificate must also contain its node name.

While the cluster secret is being changed, a node has two secrets. The listener proves both, and the dialler replies
with one that they share.

A copy of a node's data directory has the same node name, cluster id and secret as the original, so a node on a copy
could pass for the member. Before the listener sends HandshakeReady, it therefore connects to the member's address in
the topology. It accepts the dialler only if the same process answers there (see check_caller_identity). If nothing
answers, the listener's DNS cache may be outdated, so it asks the other members (see is_vouched_for).

Once a node has authenticated the other, it also says which cluster it belongs to (membership/founding.py).

A node refuses a peer whose protocol is below PREVIOUS_PROTOCOL. Only the listener names its protocol in the handshake,
so a dialler's protocol shows in its first heartbeat, or when this node dials it in turn.
"""

import codecs
import hmac
import json
from collections.abc import Iterable, Sequence
from hashlib import sha256

import msgspec

from kvstore.cluster.link.resolver import is_ip_address
from kvstore.cluster.membership.founding import ClusterClaim
from kvstore.cluster.protocol.versions import PREVIOUS_RELEASE

PROTOCOL_VERSION = 4
"""The value of NodeIdentity.protocol until the cluster's first membership change. Release 0.7.0 requires it."""
CHANGED_MEMBERSHIP_VERSION = 5
"""The value of NodeIdentity.protocol after that change."""
ANY_NODE = ""
"""The node name that a caller dials when it only wants to fetch the topology (see discovery.py)."""
DIALLER_ROLE = "dialler"
"""The role name in the dialling node's proof. It is part of the HMAC input, so it must never change."""
LISTENER_ROLE = "listener"
"""The role name in the listening node's proof. It is part of the HMAC input, so it must never change."""
WRONG_SECRET = (
    "Authentication failed: wrong cluster secret. Give all nodes the same --cluster-secret-file, "
    "or use --second-secret-file while you change it"
)
OUT_OF_ORDER = "Protocol error: a handshake message arrived out of order"
HANDSHAKE_TIMED_OUT = "Timeout: the peer handshake did not finish in time"
TLS_ONLY = "TLS required: the peer accepts only TLS connections. Give this node a certificate and --peer-tls-ca"
TLS_UNEXPECTED = "TLS mismatch: the caller uses TLS, but this node's peer port does not. See --peer-tls-ca"
SEPARATE_CLUSTERS = (
    "Two clusters: the members have formed two separate clusters, which must not exchange data. "
    "Run `kvstore status` for the next step"
)
RELEASE_TOO_OLD = (
    f"Version too old: a node of a release before {PREVIOUS_RELEASE} cannot be in one cluster with a node of a release "
    f"after it. Upgrade all nodes to {PREVIOUS_RELEASE} first, or stop all nodes and then start them with the new "
    "release"
)
NONCE_BYTES = 16
HANDSHAKE_TIMEOUT_S = 5.0
"""A peer connection is closed if its handshake has not finished within this time."""
PADDING = bytes(1_500)
"""Makes each side of the handshake send a full packet. A link that drops those, as after a wrong MTU, then stays down
instead of stalling at every large value.
"""
HTTP_METHODS = (b"GET ", b"HEAD ", b"PUT ", b"POST ", b"DELETE ", b"PATCH ", b"OPTIONS ")
"""The prefixes that reveal an HTTP request on the peer port. As a frame length, each is far above the limit."""
_BOM_ENCODINGS = ("utf-8-sig", "utf-16", "utf-32")
"""The encodings of a secret file that are recognized by a byte order mark. Without one, random bytes may look like
UTF-16.
"""


class NodeIdentity(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a node, and the process that runs it, in the peer handshake."""

    protocol: int
    """PROTOCOL_VERSION or CHANGED_MEMBERSHIP_VERSION. The node's release shows in HandshakeReady instead."""
    cluster_id: str
    """The cluster id. A node that has never been a member sends the name of the cluster that it wants to join."""
    name: str
    incarnation: str
    """The incarnation of the node's data directory, a dot, and a random id that changes whenever the process restarts.
    """
    zone: str
    http: str
    """The HOST:PORT of the node's HTTP API."""

    def is_same_process(self, other: NodeIdentity | str | None) -> bool:
        """Return True if `other` identifies the same node process. Its protocol version and zone are not compared."""
        return isinstance(other, NodeIdentity) and (other.name, other.incarnation) == (self.name, self.incarnation)

    @property
    def data_dir_incarnation(self) -> str:
        """Return the random id of the node's data directory."""
        return self.incarnation.partition(".")[0]


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The first handshake message, in which the dialling node identifies itself."""

    identity: NodeIdentity
    dialled: str
    """The name of the node that the connecting side expects at this address, or ANY_NODE if any node will do."""
    nonce: bytes


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The listening node's reply to Hello, in which it identifies itself and proves the cluster secret."""

    identity: NodeIdentity
    nonce: bytes
    proof: bytes
    second_proof: bytes | None = None
    """The proof of the listener's second secret, or empty. Only a release before 0.6.0 leaves it out."""


class Proof(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The dialling node's second handshake message, in which it proves that it knows the cluster secret."""

    proof: bytes
    epoch: int = 0
    peer: tuple[str, int] | None = None
    """The connecting node's own peer address. If the listening node's topology is older, it fetches the new one from
    there.
    """
    padding: bytes = PADDING
    claim: ClusterClaim | None = None
    asked: str = ""
    """The name of the member whose claim a caller that has dialled ANY_NODE wants to know."""
    sought: str | None = None
    """The name of a member. A caller that has dialled ANY_NODE wants to know which process the listener uses as it.

    Only a release before 0.6.0 leaves it out, which reveals such a node when it asks to join and so has no claim.
    """


class HandshakeReady(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The last message of a successful handshake. The dialling node may send requests after receiving it."""

    padding: bytes = PADDING
    claim: ClusterClaim | None = None
    protocol: int = 0
    """The listener's protocol version (protocol/versions.py). Only a release before 0.7.0 leaves it out."""


OTHER_CLUSTER_CODE = "other-cluster"
"""The code of a HandshakeRejected whose sender is not a member of the cluster that the caller is looking for."""
_COPY_ADVICE = (
    "The caller runs on a copy of that node's data directory or has moved, so it cannot take part in this cluster. "
    "To form a separate cluster from copies, start each copy with --new-cluster. "
    "If the node has moved, use `kvstore cluster address`"
)
_DNS_ADVICE = (
    "If the node has restarted with a new IP address, a DNS cache may still have the old one, and the node rejoins "
    "by itself when that entry expires. If this lasts, check the DNS record and the firewall, and that the caller "
    "does not run on a copy of that node's data directory"
)


class HandshakeRejected(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Ends a handshake without accepting the other node."""

    reason: str
    """A human-readable reason why the handshake was rejected. Programs must use `code` instead."""
    topology: bytes = b""
    """The sender's encoded topology. It is sent only to a node that has proved the cluster secret."""
    code: str = ""
    """The machine-readable reason for the rejection: OTHER_CLUSTER_CODE, or empty."""
    claim: ClusterClaim | None = None
    """The sender's claim. It is sent only to a node that has proved the cluster secret and has asked for it."""
    found: NodeIdentity | None = None
    """The process of the member in Proof.sought, if the sender has a working connection to it."""

    @classmethod
    def other_cluster(cls, cluster_name: str) -> HandshakeRejected:
        """Return the rejection that a member of `cluster_name` sends to a node that looks for a different cluster."""
        reason = f"it belongs to another cluster, called {cluster_name}. Check --cluster-name"
        return cls(reason, code=OTHER_CLUSTER_CODE)

    @property
    def is_other_cluster(self) -> bool:
        """Return True if the handshake was rejected because the two nodes belong to different clusters."""
        return self.code == OTHER_CLUSTER_CODE


HandshakeMessage = Hello | Welcome | Proof | HandshakeReady | HandshakeRejected
encode_handshake = msgspec.msgpack.Encoder().encode
decode_handshake = msgspec.msgpack.Decoder(HandshakeMessage).decode


def compute_proof(secret: bytes, role: str, hello: Hello, listener: NodeIdentity, listener_nonce: bytes) -> bytes:
    """Return the HMAC over the handshake with which a node proves that it knows the cluster secret.

    The role is DIALLER_ROLE for the connecting node and LISTENER_ROLE for the listening node.
    """
    transcript = msgspec.msgpack.encode([role, hello, listener, listener_nonce])
    return hmac.new(normalize_secret(secret), transcript, sha256).digest()


def normalize_secret(secret: bytes) -> bytes:
    """Convert a text secret to plain UTF-8, so that the encoding of the secret file does not matter.

    The file may be UTF-8 with or without a byte order mark, UTF-16 or UTF-32. A secret that is not text is returned
    unchanged.
    """
    encoding = json.detect_encoding(secret)
    if encoding == "utf-8":
        return secret
    try:  # Trailing white space was stripped from the bytes, which may have left half a character.
        text = codecs.getincrementaldecoder(encoding)().decode(secret)
    except UnicodeDecodeError:
        return secret
    return text.strip().encode() if encoding in _BOM_ENCODINGS or text.isascii() else secret


def find_proven_secret(
    proofs: Sequence[bytes], secrets: Sequence[bytes], role: str, hello: Hello, listener: NodeIdentity, nonce: bytes
) -> bytes | None:
    """Return the first of `secrets` that one of a peer's proofs matches, or None. `nonce` is the listener's."""
    for secret in secrets:
        expected = compute_proof(secret, role, hello, listener, nonce)
        if any(hmac.compare_digest(proof, expected) for proof in proofs):
            return secret
    return None


def check_caller_identity(name: str, address: str, caller: NodeIdentity, found: NodeIdentity | str) -> str | None:
    """Return None if an authenticated caller is really the member `name`, and otherwise the reason to reject it.

    Args:
        name: The name of the member that the caller claims to be.
        address: That member's peer address in the topology.
        caller: The identity that the caller sent.
        found: The identity of the process that answers at `address`, or the error from connecting to it.
    """
    if caller.is_same_process(found):
        return None
    finding = f"nothing answers there ({found})" if isinstance(found, str) else "another process answers there"
    advice = _DNS_ADVICE if isinstance(found, str) and _has_host_name(address) else _COPY_ADVICE
    return f"Identity check failed: {name} is the node at {address}, and {finding}. {advice}"


def is_vouched_for(caller: NodeIdentity, in_use: Iterable[NodeIdentity | None]) -> bool:
    """Return True if some member has a working connection to the caller's process, and none to another of that name.

    `in_use` has each member's answer. Such a connection shows that the caller has answered at its address in the
    topology. The address that a caller connects from shows nothing, because a copy answers at its own address too.
    """
    return {caller.is_same_process(process) for process in in_use if process is not None} == {True}


def _has_host_name(address: str) -> bool:
    return not is_ip_address(address.rpartition(":")[0].strip("[]"))


def check_compatible(own: NodeIdentity, other: NodeIdentity) -> str | None:
    """Return the reason why two nodes must not talk to each other, or None if they may."""
    if other.protocol not in (PROTOCOL_VERSION, CHANGED_MEMBERSHIP_VERSION):
        return (
            f"Protocol version mismatch: {other.name} speaks protocol {other.protocol} and {own.name} speaks "
            f"protocol {own.protocol}. Run the same release on both nodes"
        )
    if other.cluster_id != own.cluster_id:
        return (
            f"Cluster id mismatch: {other.name} belongs to another cluster than {own.name}. Compare --cluster-name, "
            "--members, --replicas, --partitions and --new-cluster on both nodes, and check that neither data "
            "directory comes from a different cluster. A node that is added to an existing cluster needs --join"
        )
    if other.name == own.name:
        return f"Duplicate node name: two processes run as the member {own.name!r}"
    return None


def peer_port_response(node: NodeIdentity, scheme: str) -> bytes:
    """Return the HTTP error response for a client that sent an HTTP request to the peer port."""
    detail = f"Wrong port: this is the peer port of {node.name}. Send HTTP requests to {scheme}://{node.http}."
    return misdirected_response("Wrong port", detail)


def misdirected_response(title: str, detail: str) -> bytes:
    """Return a complete HTTP response with status 421 (RFC 9110, 15.5.20), for a request that was not read."""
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
