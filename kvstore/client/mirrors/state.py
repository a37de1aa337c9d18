"""Decides whether a read of a mirror may return, and until when. The module does no I/O and takes no lock.

    EMPTY ---restore()---> RESTORED ---serve_saved()---> UNCONFIRMED ---fail(NotAllowed)---> REJECTED

confirm() leads from each of these phases to CONFIRMED. fail(TooLarge) leads from UNCONFIRMED or CONFIRMED to TOO_LARGE,
which lasts until the next confirmation or another failure. close() leads from every phase to CLOSED, which is final.
"""

import copy
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from math import inf

from kvstore.client.mirrors.contents import MirroredValue
from kvstore.errors import KvstoreError, NotAllowed, TooLarge, Unavailable

UNEXAMINED_S_MAX = 2.5
"""A read that finds a mirror older than this checks for a fork, because a program can fork without Python's hooks."""
OPTIONAL_RELOAD_S = 1.0
"""How long a read waits for a mirror to load again after a fork, if it could also return the parent's state."""


@dataclass(frozen=True)
class MirrorSettings:
    prefix: str
    bound_s: float
    """The highest age at which a read returns, or infinity."""
    bytes_max: int
    timeout_s: float
    is_atomic: bool = False


class Phase(Enum):
    EMPTY = auto()
    """Nothing has been loaded. Reads raise RuntimeError."""
    RESTORED = auto()
    """The values come from the cache file, and stay hidden while the store may still respond."""
    UNCONFIRMED = auto()
    """The store is unavailable, and the values from the cache file have an infinite age. Any bound fails reads."""
    REJECTED = auto()
    """The store has refused the token before it confirmed any values. Reads raise NotAllowed."""
    CONFIRMED = auto()
    """The store has confirmed the values at least once. Reads return while the age is within the bound."""
    TOO_LARGE = auto()
    """The prefix has outgrown `max_bytes`. Reads raise TooLarge."""
    CLOSED = auto()
    """Reads raise RuntimeError."""


class MirrorState:
    """What the readers of a mirror see.

    Only the mirror's event loop changes the phase, except that any thread may close it. Any thread may read.
    """

    def __init__(self, settings: MirrorSettings, now_s: Callable[[], float]) -> None:
        self.settings = settings
        self.now_s = now_s
        self.values: dict[str, MirroredValue] = {}
        self.readable_until_s = -inf
        """Until this time, a read returns from `values` with no other check. Only allow_fast_reads() raises it.

        It never exceeds `current_at_s` plus the bound, and it is -inf in a phase in which reads raise.
        """
        self.current_at_s = -inf
        """`values` has every strong write that was acknowledged before this time. Read it before `values`."""
        self.error: KvstoreError | None = None
        """The reason for the last failure, unless a check has been confirmed since."""
        self.has_unshared_changes = False
        """While this is True, a read must share the changes first, so that no later worker starts without them."""
        self.started_s = -inf
        """When the follower last started, which it does again in each process and on each event loop."""
        self.is_starting = False
        """True from then until the first confirmation, or until the mirror falls back on its cache file."""
        self.is_closed = False
        """This is apart from `_phase`, so that a transition on the event loop cannot undo another thread's close()."""
        self._phase = Phase.EMPTY
        self._refusal: KvstoreError
        """The error that reads raise. It is set before the phase becomes REJECTED or TOO_LARGE."""

    @property
    def phase(self) -> Phase:
        return Phase.CLOSED if self.is_closed else self._phase

    @property
    def has_loaded(self) -> bool:
        """True once `values` is complete, even if it is still hidden."""
        return self._phase is not Phase.EMPTY

    @property
    def is_ready(self) -> bool:
        """True once the application may have seen `values`."""
        return self._phase not in (Phase.EMPTY, Phase.RESTORED)

    @property
    def is_confirmed(self) -> bool:
        return self.current_at_s > -inf

    @property
    def age_s(self) -> float:
        current_at_s = self.current_at_s  # It is read before the clock, so that the age is never too low.
        return self.now_s() - current_at_s

    # -- transitions -----------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Record that the follower has started. The phase stays, because inherited values keep their age."""
        self.started_s = self.now_s()
        self.is_starting = True

    def restore(self) -> None:
        """Record that `values` has been filled from the cache file."""
        self._phase = Phase.RESTORED

    def serve_saved(self) -> None:
        """Show the values from the cache file, because the store is unavailable."""
        self.is_starting = False
        self._phase = Phase.UNCONFIRMED

    def confirm(self, began_s: float) -> None:
        """Record that the store has confirmed `values` in a check that began at the given time."""
        self.error = None
        self.current_at_s = max(self.current_at_s, began_s)
        self.is_starting = False
        self._phase = Phase.CONFIRMED

    def fail(self, error: KvstoreError) -> None:
        """Record that a watch has failed. Most errors only let the mirror age."""
        self.error = error
        if not self.is_ready:
            return
        if isinstance(error, NotAllowed) and not self.is_confirmed:
            self._refuse_reads(Phase.REJECTED, error)
        elif self._phase is not Phase.REJECTED:
            if isinstance(error, TooLarge):
                self._refuse_reads(Phase.TOO_LARGE, error)
            else:
                self._phase = Phase.CONFIRMED if self.is_confirmed else Phase.UNCONFIRMED

    def _refuse_reads(self, phase: Phase, error: KvstoreError) -> None:
        self._refusal = error
        self._phase = phase
        self.stop_fast_reads()

    def close(self) -> None:
        self.is_closed = True
        self.stop_fast_reads()

    def note_unshared_changes(self) -> None:
        self.has_unshared_changes = True
        self.stop_fast_reads()

    def note_shared(self) -> None:
        self.has_unshared_changes = False

    # -- reads -----------------------------------------------------------------------------------------------------

    def allow_fast_reads(self, examined_s: float) -> None:
        """Let reads skip their checks as long as the bound allows. At `examined_s`, the process had not forked."""
        bound_s = self.settings.bound_s
        stale_at_s = inf if bound_s == inf else self.current_at_s + bound_s
        if self._may_skip_checks():
            self.readable_until_s = min(stale_at_s, examined_s + UNEXAMINED_S_MAX)
        if not self._may_skip_checks():  # Another thread may have stopped fast reads just before the assignment.
            self.stop_fast_reads()

    def _may_skip_checks(self) -> bool:
        return self.phase in (Phase.CONFIRMED, Phase.UNCONFIRMED) and not self.has_unshared_changes

    def stop_fast_reads(self) -> None:
        """Make the next read run all checks. This is always safe."""
        self.readable_until_s = -inf

    def require_open(self) -> None:
        if self.is_closed:
            raise RuntimeError("The mirror is closed.")

    def require_readable(self) -> None:
        """Raise the error that a read gets now, if there is one."""
        self.require_open()
        if not self.is_ready:
            raise RuntimeError("The mirror has not been loaded. Await it, or use it in an `async with` block.")
        age_s, bound_s = self.age_s, self.settings.bound_s
        if self._phase in (Phase.REJECTED, Phase.TOO_LARGE):
            raise copy.copy(self._refusal)  # Several threads must not raise the same exception object.
        if age_s > bound_s:
            state = "has only the state from its cache file" if age_s == inf else f"may be {age_s:.2f} s old"
            raise self.stale_error(f"{state}, and its max_staleness is {bound_s:g} s")

    def stale_error(self, description: str) -> Unavailable | TooLarge:
        if isinstance(error := self.error, TooLarge):
            return copy.copy(error)
        cause = f"The last error was: {error}" if error else "The store is slow, or this process was paused or busy."
        return Unavailable(f"Stale mirror: the mirror of {self.settings.prefix!r} {description}. {cause}")

    def reload_wait_s(self, *, is_running: bool) -> float:
        """Return how long a read waits for the mirror to load in a new process or on a new event loop."""
        is_too_old = self.age_s > self.settings.bound_s - OPTIONAL_RELOAD_S
        wait_s = self.settings.timeout_s if is_too_old else OPTIONAL_RELOAD_S
        if not is_running:
            return wait_s
        return self.started_s + wait_s - self.now_s() if self.is_starting else 0
