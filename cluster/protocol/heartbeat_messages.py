"""The heartbeat and its reply."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from kvstore.cluster.protocol.versions import STATIC_MEMBERSHIP_PROTOCOL
from kvstore.storage.ballot import NONE, Ballot


class RememberedState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What one member remembers of another: enough to notice that it has lost its memory."""

    incarnation: str
    """Of the folder that it last worked on as a full member."""
    commit_sequence: int
    """The highest that was heard from it before the run of its process that asks."""
    is_superseded: bool = False
    """Another run of its process came after the one that asks: two work on copies of one folder."""
    was_recovering: bool = False
    """Another run of its process had lost its memory, and was heard last while it learned it anew."""


class HeartbeatReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=29):
    """The reply to a heartbeat."""

    wall_ms: int
    commit_sequence: int
    health_flags: int = 0
    """What this node can do just now: the bits of membership/fitness.py."""
    remembered: RememberedState | None = None
    """What this node remembers of the one that beats; None when it never heard of it."""
    ballot: Ballot = NONE
    """No ballot that this node gave out or was told of so far is above this one."""
    is_history_durable: bool = True
    """Whether this node has on its disk whose folder the one that beats works on, or worked on before. Until then it
    may forget that it was asked, and its word that it remembers nothing is no answer yet."""
    history_quality: int = 0
    """How well this node remembers it: Recall, of repair/amnesia/verification.py."""
    protocol: int = STATIC_MEMBERSHIP_PROTOCOL
    """The highest that this node speaks."""
    restore_state: int = 0
    """See snapshots/restore_status.py. Older nodes ignore it."""


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """I am here."""

    reply_type: ClassVar[type] = HeartbeatReply
    wall_ms: int
    commit_sequence: int
    health_flags: int = 0
    """As in Alive."""
    node_id: int = -1
    """Of the node that beats."""
    incarnation: str = ""
    """Of the folder that it works on."""
    boot_id: int = 0
    """Drawn anew at each start: tells one run of its process from another (membership/peer_memory.py)."""
    protocol: int = STATIC_MEMBERSHIP_PROTOCOL
    restore_state: int = 0
    """As in Alive."""
