"""The state that a lock stores in its register, and the pure functions that compute the next state.

- A *grant* is one holder's right to the lock. It lasts until it is released, or is taken over after its lease expired.
  Its id is (fence, renewals), so a process that has seen the same id for a whole lease knows that the lease has
  expired.
- The *fencing token* (`fence`) increases with every grant. A store that has seen a higher token rejects writes with a
  lower one, so a holder that was paused cannot write. The token stays in the register when the lock is released. It is
  also at least the current time in milliseconds, so it still increases after the register is gone (forgetting.py).
- The *token* is a secret that identifies the holder. Only its digest is stored, so reading the disk does not let anyone
  act as the holder.
- *Permits* is the maximum number of simultaneous holders: 1 for a lock, more for a semaphore (Dijkstra, 1965).
"""

from collections.abc import Collection
from functools import lru_cache
from hashlib import blake2b
from typing import Annotated

import msgspec
from msgspec.structs import replace

from kvstore.storage.record import NonNegativeInt64

NAME_BYTES_MAX = 256
OWNER_BYTES_MAX = 256
TTL_S_MIN = 1.0
"""The shortest lease. A shorter one could expire during an ordinary pause of the holder's process."""
TTL_S_MAX = 3_600.0
"""The longest lease. A longer one would keep the lock unavailable for too long after its holder dies."""
WAIT_S_MAX = 600.0
PERMITS_MAX = 100
"""The maximum number of holders of a semaphore. All holders are stored in one value, which is rewritten on every
acquire, renewal and release.
"""
TOKEN_DIGEST_BYTES = 16
RECENT_MAX = 32
"""The number of recent fencing tokens that a lock stores. Each adds 9 bytes to every write of the lock's state."""

LOCK_PREFIX = b"\0lock/"
"""The prefix of the internal keys that store locks. Application keys cannot contain NUL, so they never collide with
these keys and always sort after them.
"""

GrantId = tuple[int, int]
"""Identifies one acquisition of a lock and its latest renewal, as (fencing token, number of renewals)."""


class LockRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A client's request to acquire a lock."""

    owner: str
    """A human-readable name for the client."""
    token: bytes
    """The hash of the secret token with which the lock's holder will renew or release the lock. See token_digest()."""
    ttl_ms: Annotated[int, msgspec.Meta(ge=1, le=int(TTL_S_MAX * 1000))]
    """The length of the lease: how long the grant lasts without a renewal."""
    permits: Annotated[int, msgspec.Meta(ge=1, le=PERMITS_MAX)] = 1


class LockGrant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One holder's right to a lock, with its fencing token and lease."""

    owner: str
    token: bytes
    fence: NonNegativeInt64
    ttl_ms: int
    renewals: int = 0

    @property
    def identity(self) -> GrantId:
        """Return an id for this acquisition of the lock. The id changes every time the lease is renewed."""
        return self.fence, self.renewals


class LockState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a lock, as stored in its register."""

    fence: NonNegativeInt64 = 0
    """The highest fencing token that the lock has ever granted."""
    permits: int = 1
    """The maximum number of simultaneous holders. The client that acquires a free lock sets this number."""
    grants: tuple[LockGrant, ...] = ()
    recent: tuple[NonNegativeInt64, ...] = ()
    """The most recently granted fencing tokens, oldest first, up to RECENT_MAX of them."""

    def grant_for_token(self, token: bytes) -> LockGrant | None:
        """Return the grant of the lock holder whose secret token has this hash, or None if there is no such holder."""
        for grant in self.grants:
            if grant.token == token:
                return grant
        return None

    @property
    def is_free(self) -> bool:
        """Return True if the lock has no holder."""
        return not self.grants

    def is_current(self, fence: int) -> bool:
        """Return True if this fencing token belongs to a holder, or is the last one that the lock has issued."""
        return fence in self.recent[-1:] or any(grant.fence == fence for grant in self.grants)

    def may_have_granted(self, fence: int) -> bool:
        """Return True if the lock granted this fencing token, or if the token is too old to be checked."""
        return fence in self.recent or (len(self.recent) == RECENT_MAX and fence < self.recent[0])


_decoder = msgspec.msgpack.Decoder(LockState)


def lock_key(name: str) -> bytes:
    """Return the internal key under which the named lock is stored."""
    return LOCK_PREFIX + name.encode()


def lock_name_of(key: bytes) -> str:
    """Return the name of the lock that is stored under the internal `key`."""
    return key[len(LOCK_PREFIX) :].decode()


def token_digest(token: str) -> bytes:
    """Return the digest that is stored in place of a lock holder's secret token."""
    return blake2b(token.encode("utf-8", "surrogateescape"), digest_size=TOKEN_DIGEST_BYTES).digest()


@lru_cache(64)  # The change that writes a value decodes it three times, and the next change does so again.
def decode(value: bytes | None) -> LockState:
    """Decode a lock's state from the value of its register. An unset register is a free lock."""
    return LockState() if value is None else _decoder.decode(value)


def encode(state: LockState) -> bytes:
    return msgspec.msgpack.encode(state)


def after_acquire(
    state: LockState, request: LockRequest, expired: Collection[GrantId], now_ms: int
) -> LockState | None:
    """Return the lock's state after granting `request`, or None if the request cannot be granted.

    The holders in `expired` are removed first, even if the requester is one of them. The request fails if the lock is
    then still full, or if its holders set a different limit on simultaneous holders.

    A requester that already holds the lock keeps its grant, so a retry does not take a second place in a semaphore. Its
    lease is renewed, because the client assumes that the lease began with the retry. Without a renewal, others would
    time it from the first attempt, and could take the lock while the client still relies on it.
    """
    own = state.grant_for_token(request.token)
    if own is not None and own.identity not in expired:
        return after_renew(state, request.token)
    grants = tuple(grant for grant in state.grants if grant.identity not in expired)
    permits = state.permits if grants else request.permits
    if len(grants) >= permits or permits != request.permits:
        return None
    fence = max(state.fence + 1, now_ms)
    grant = LockGrant(request.owner, request.token, fence, request.ttl_ms)
    return LockState(fence, permits, (*grants, grant), (*state.recent, fence)[-RECENT_MAX:])


def after_renew(state: LockState, token: bytes) -> LockState | None:
    """Return the lock's state after renewing a holder's lease, or None if the secret `token` belongs to no holder."""
    grant = state.grant_for_token(token)
    if grant is None:
        return None
    renewed = replace(grant, renewals=grant.renewals + 1)
    return replace(state, grants=tuple(renewed if other is grant else other for other in state.grants))


def after_release(state: LockState, token: bytes, only: GrantId | None = None) -> LockState | None:
    """Return the lock's state after a holder releases it, or None if the secret `token` belongs to no holder.

    If `only` is given, the holder's grant must have exactly that id, so a grant that was renewed since is not released.
    The lock keeps its highest fencing token.
    """
    grant = state.grant_for_token(token)
    if grant is None or only not in (None, grant.identity):
        return None
    return replace(state, grants=tuple(other for other in state.grants if other is not grant))


def after_expiry(state: LockState, expired: Collection[GrantId]) -> LockState | None:
    """Return the lock's state without the grants in `expired`, or None if the state has none of those grants."""
    grants = tuple(grant for grant in state.grants if grant.identity not in expired)
    return replace(state, grants=grants) if len(grants) < len(state.grants) else None


def after_break(state: LockState, fences: Collection[int], now_ms: int) -> LockState | None:
    """Return the lock's state without the holders that have these fencing tokens, or None if it has no such holder.

    The lock also issues a new fencing token that belongs to no holder. A request with that token makes a key reject the
    removed holders before the next holder has used the key. Fencing tokens are never reused, so repeating this change
    cannot remove a later holder.
    """
    grants = tuple(grant for grant in state.grants if grant.fence not in fences)
    if len(grants) == len(state.grants):
        return None
    fence = max(state.fence + 1, now_ms)
    return LockState(fence, state.permits, grants, (*state.recent, fence)[-RECENT_MAX:])
