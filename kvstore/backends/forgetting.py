"""What a file and an engine add to the rules of cluster/model/locks/forgetting.py.

Their stored `retired_below` is also the floor for new fencing tokens. Clients of older releases do not know it. They
accept the recent tokens of a lock, and every older token if there are exactly RECENT_MAX recent ones. So once a store
has retired any token, its locks keep a shorter list.
"""

from msgspec.structs import replace

from kvstore.cluster.model.locks import forgetting
from kvstore.cluster.model.locks.state import RECENT_MAX, LockState
from kvstore.cluster.model.requests import InvalidFence

RECENT_KEPT = 8
"""The length of the shorter list. The less it is, the more grants by older releases it takes to fill the list again."""
SWEEP_EVERY_MS = 3_600_000
"""The time between the starts of two sweeps. A store then keeps about 4% more than a day's locks."""


def is_sweep_due(began_ms: int, now_ms: int) -> bool:
    return abs(now_ms - began_ms) >= SWEEP_EVERY_MS  # The clock may have been set back.


def state_to_store(state: LockState, retired_below: int) -> LockState:
    """Return the state with which older releases accept the tokens of all holders, and refuse the retired ones."""
    if not retired_below:
        return state
    usable = forgetting.without_retired_fences(state, retired_below).recent
    recent = sorted({*usable[-RECENT_KEPT:], *(grant.fence for grant in state.grants)})
    if len(recent) == RECENT_MAX:
        recent.insert(0, recent[0])
    return replace(state, recent=tuple(recent))


def fence_rejection(state: LockState, fence: int, retired_below: int, now_ms: int) -> InvalidFence | None:
    """Return why no key may accept this token of a lock, or None if each key decides by the tokens that it has seen."""
    if retired_below and len(state.recent) >= RECENT_KEPT and fence < state.recent[-RECENT_KEPT]:
        state = replace(state, recent=(fence,))  # The token is too old to be checked, so it counts as granted.
    return forgetting.fence_rejection(state, fence, retired_below, now_ms)
