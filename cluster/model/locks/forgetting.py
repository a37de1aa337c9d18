"""The rules by which a store forgets free locks, and the fencing tokens that deleted keys keep.

A lock's record expires when the lock has been free for RETENTION_MS. Its next token must still exceed its last one, so
each store needs a floor for new tokens that no clock can lower.

A key keeps a token in order to refuse the lower ones, so it may forget that token once all lower ones are *retired*,
which means that the whole store refuses them. The store keeps one number for that, `retired_below`, which only rises.
Time decides when it is raised, but plays no part in the refusal.
"""

from msgspec.structs import replace

from kvstore.cluster.model.locks.state import LockState
from kvstore.cluster.model.requests import InvalidFence
from kvstore.storage.ballot import EPOCH_MS

RETENTION_MS = 86_400_000
"""How long a free lock and the fencing tokens of a deleted key are kept. It is far longer than any lease or retry."""


def lock_expiry_ms(state: LockState, now_ms: int) -> int:
    """Return when to forget a lock that enters this state now, or 0 if it is held. The time exceeds all its tokens."""
    return max(now_ms, state.fence) + RETENTION_MS if state.is_free else 0


def lowest_usable_fence(state: LockState, retired_below: int) -> int:
    """Return the token below which all tokens of a lock are retired.

    A holder's token is never retired, however old it is, and neither is the latest token of a lock that has a record.
    The oldest holder of a semaphore therefore also keeps the later tokens from being retired.
    """
    return min(retired_below, state.fence or retired_below, *(grant.fence for grant in state.grants))


def without_retired_fences(state: LockState, retired_below: int) -> LockState:
    """Remove the retired tokens from a lock's recent ones, so that its record lists only usable tokens."""
    lowest = lowest_usable_fence(state, retired_below)
    return replace(state, recent=tuple(fence for fence in state.recent if fence >= lowest))


def fence_rejection(state: LockState, fence: int, retired_below: int, now_ms: int) -> InvalidFence | None:
    """Return why no key may accept this token of a lock, or None if each key decides by the tokens that it has seen.

    The time only decides whether a token that the lock does not know is reported as stale or as invented.
    """
    lowest_usable = lowest_usable_fence(state, retired_below)
    is_known = state.may_have_granted(fence)
    if is_known and fence >= lowest_usable:
        return None
    is_old = EPOCH_MS < fence < max(retired_below, now_ms - RETENTION_MS)
    may_be_forgotten = is_old and all(fence < recent for recent in state.recent)
    return InvalidFence(state.fence, lowest_usable=lowest_usable, is_stale=is_known or may_be_forgotten)
