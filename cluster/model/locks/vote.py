"""One-time consensus on top of a register: the first proposal wins, and every caller sees that winner.

At most one proposal can win. A change of the register needs a majority of replicas, any two majorities overlap, and a
register that already holds a winner is never changed. If the winning proposal has a TTL, the register itself expires
at expiry_ms(), and the vote is then undecided again.
"""

import msgspec

from kvstore.cluster.model.locks.register import Register

VALUE_BYTES_MAX = 64 * 1024
"""The maximum size, as JSON, of the value that a candidate proposes in a vote. Votes are not meant to store data."""
VOTE_PREFIX = b"\0vote/"


class Proposal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A candidate's name and the value that the candidate proposes in a vote."""

    candidate: str
    value: bytes
    """The proposed value, encoded as JSON."""


class VoteDecision(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The winning proposal of a vote and the time of the decision."""

    winner: Proposal
    decided_ms: int
    """The time of the decision in Unix milliseconds, by the clock of the node that proposed the change."""
    expires_at_ms: int = 0
    """When the decision is forgotten, or 0 for never."""


class VoteOutcome(msgspec.Struct, frozen=True, gc=False):
    decision: VoteDecision
    is_new: bool
    """True if this proposal decided the vote, and False if the vote had already been decided."""


_decoder = msgspec.msgpack.Decoder(VoteDecision)


def vote_key(name: str) -> bytes:
    """Return the internal key under which the named vote is stored."""
    return VOTE_PREFIX + name.encode()


def expiry_ms(value: bytes | None) -> int:
    """Return the Unix time at which the value of a vote's register expires, or 0 if it does not."""
    return 0 if value is None else _decoder.decode(value).expires_at_ms


class Vote:
    """A one-time election in which the first proposal wins. The winner is stored linearizably."""

    def __init__(self, register: Register) -> None:
        self._register = register

    async def propose(self, proposal: Proposal, timeout_s: float, ttl_ms: int = 0) -> VoteOutcome:
        """Make `proposal` the winner unless the vote is already decided, and return the decision.

        Raise RegisterError if the register fails. After MayBeChanged it is safe to propose again.
        """

        def decide(value: bytes | None, now_ms: int) -> bytes | None:
            decision = VoteDecision(proposal, now_ms, ttl_ms and now_ms + ttl_ms)
            return msgspec.msgpack.encode(decision) if value is None else None

        changed = await self._register.change(decide, timeout_s)
        assert changed.value is not None, "the register is left unchanged only if it already holds a decision"
        return VoteOutcome(_decoder.decode(changed.value), changed.is_new)

    async def decision(self, timeout_s: float) -> VoteDecision | None:
        """Return the vote's decision, or None if it is undecided. Raise NotChanged if the register is unavailable."""
        value = await self._register.read(timeout_s)
        return None if value is None else _decoder.decode(value)
