"""An in-memory implementation of the register in cluster/model/locks/register.py, with injectable failures."""

from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged, RegisterFunction, RegisterResult
from kvstore.cluster.runtime.clock import Clock


class FakeClock:
    """A clock that only advances when the test calls `advance`."""

    def __init__(self, wall_ms: int = 1_790_000_000_000) -> None:
        self.start_ms = wall_ms
        self.now_s = 0.0

    def wall_ms(self) -> int:
        return self.start_ms + int(self.now_s * 1000)

    def monotonic_s(self) -> float:
        return self.now_s

    def advance(self, seconds: float) -> None:
        self.now_s += seconds


class MemoryRegister:
    """A register that keeps its value in memory. Each change is atomic because it awaits nothing."""

    def __init__(self, clock: Clock, value: bytes | None = None) -> None:
        self._clock = clock
        self.value = value
        self.changes = 0
        self.next_failure: NotChanged | MayBeChanged | None = None
        """The exception that the next read or change raises."""
        self.is_applied = False
        """Whether a change takes effect before `next_failure` is raised."""

    async def read(self, timeout_s: float) -> bytes | None:
        self._raise_injected_failure()
        return self.value

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        if not self.is_applied:
            self._raise_injected_failure()
        new = function(self.value, self._clock.wall_ms())
        if new is not None:
            self.value = new
            self.changes += 1
        self._raise_injected_failure()
        return RegisterResult(self.value, new is not None)

    def _raise_injected_failure(self) -> None:
        failure = self.next_failure
        self.next_failure = None
        if failure is not None:
            raise failure
