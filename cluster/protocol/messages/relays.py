"""The messages with which a node reaches a peer through a third member (link/relay.py)."""

import msgspec


class RelayedReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=100):
    """A reply of the target of a Relay, with the fields of a ReplyFrame that the sender needs."""

    reply: bytes
    """The encoded reply, or nothing for a probe."""
    has_more: bool = False
    boot: int = 0
    commit_sequence: int = 0


class RelayFailed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=101):
    """Says that no reply will come from the target of a Relay."""

    sent: bool
    """True if the request may have reached the target."""


class Relay(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=100):
    """Carries a request from `source` to the relaying member, and from there to `target`."""

    source: int
    target: int
    epoch: int
    fingerprint: int
    request: bytes
    """The encoded request, or nothing for a probe, which only tests the route."""
    age_ms: int = 0
    """How long the request was delayed on its way to the relaying member."""
