"""The part of a lock's state that the observers of an election see."""

import msgspec

from kvstore.cluster.model.locks.state import LockState


class Leadership(msgspec.Struct, frozen=True, array_like=True, gc=False):
    term: int
    """The highest fencing token that the lock has issued."""
    leader: str | None

    @classmethod
    def of(cls, state: LockState) -> Leadership:
        """Return the leadership of a lock. A semaphore has no leader."""
        return cls(state.fence, state.grants[0].owner if state.grants and state.permits == 1 else None)

    def is_after(self, other: Leadership) -> bool:
        return (self.term, self.leader is None) > (other.term, other.leader is None)
