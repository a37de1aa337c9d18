"""Tests of the lock on top of a register, including a comparison with a simple reference model.

Several processes use one lock, and their clocks run at slightly different rates. The lock must never have more holders
than permits, each grant must have a higher fencing token than all earlier ones, and no grant may expire before its
holder considers the lease to be over.
"""

from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from kvstore.cluster.model.locks.lease_tracker import RATE_MARGIN, LeaseTracker
from kvstore.cluster.model.locks.lock import RegisterLock
from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged
from kvstore.cluster.model.locks.state import LockRequest, LockState, decode
from tests.support.memory_register import FakeClock, MemoryRegister
from tests.support.virtual_time import VirtualTimeLoop

KEY = b"k"
TIMEOUT_S = 5.0


def lock_request(name: str, ttl_s: float = 10, permits: int = 1) -> LockRequest:
    return LockRequest(name, name.encode(), int(ttl_s * 1000), permits)


@dataclass
class SharedRegister:
    """One register that several processes use, each through its own `RegisterLock`."""

    clock: FakeClock = field(default_factory=FakeClock)

    def __post_init__(self) -> None:
        self.register = MemoryRegister(self.clock)

    def lock(self) -> RegisterLock:
        return RegisterLock(KEY, self.register, LeaseTracker(self.clock))


@pytest.fixture
def shared() -> SharedRegister:
    return SharedRegister()


async def test_contender_must_observe_the_whole_lease_itself(shared: SharedRegister) -> None:
    holder = shared.lock()
    contender = shared.lock()
    late = shared.lock()
    assert await holder.acquire(lock_request("a"), TIMEOUT_S) is not None
    assert await contender.acquire(lock_request("b"), TIMEOUT_S) is None
    shared.clock.advance(11)
    assert await late.acquire(lock_request("c"), TIMEOUT_S) is None  # its first observation
    assert await contender.acquire(lock_request("b"), TIMEOUT_S) is not None


async def test_renewed_lease_is_not_taken_over(shared: SharedRegister) -> None:
    holder = shared.lock()
    contender = shared.lock()
    await holder.acquire(lock_request("a"), TIMEOUT_S)
    for _ in range(5):
        assert await contender.acquire(lock_request("b"), TIMEOUT_S) is None
        shared.clock.advance(9)
        assert await holder.renew(b"a", TIMEOUT_S)
    assert await contender.acquire(lock_request("b"), TIMEOUT_S) is None


async def test_release_to_next_is_a_single_register_change(shared: SharedRegister) -> None:
    lock = shared.lock()
    held = await lock.acquire(lock_request("a"), TIMEOUT_S)
    assert held is not None
    changes = shared.register.changes
    released, successor = await lock.release_to_next(b"a", lock_request("b"), TIMEOUT_S)
    assert released == held
    assert successor is not None
    assert successor.fence > held.fence
    assert shared.register.changes == changes + 1


async def test_conditional_release_and_handover_fail_after_a_renewal(shared: SharedRegister) -> None:
    lock = shared.lock()
    held = await lock.acquire(lock_request("a"), TIMEOUT_S)
    assert held is not None
    await shared.lock().renew(b"a", TIMEOUT_S)
    assert await lock.release(b"a", TIMEOUT_S, held.identity) is None
    released, successor = await lock.release_to_next(b"a", lock_request("b"), TIMEOUT_S, held.identity)
    assert released is None
    assert successor is None
    (remaining,) = (await lock.read_state(TIMEOUT_S)).grants
    assert await lock.release(b"a", TIMEOUT_S, remaining.identity) == remaining


async def test_unknown_token_cannot_release_renew_or_hand_over(shared: SharedRegister) -> None:
    lock = shared.lock()
    await lock.acquire(lock_request("a"), TIMEOUT_S)
    released, successor = await lock.release_to_next(b"x", lock_request("b"), TIMEOUT_S)
    assert released is None
    assert successor is None
    assert await lock.release(b"x", TIMEOUT_S) is None
    assert await lock.renew(b"x", TIMEOUT_S) is None


async def test_handover_to_a_waiter_with_a_different_permit_count_only_releases(shared: SharedRegister) -> None:
    lock = shared.lock()
    for name in ("a", "b"):
        await lock.acquire(lock_request(name, permits=2), TIMEOUT_S)
    released, successor = await lock.release_to_next(b"a", lock_request("c"), TIMEOUT_S)
    assert released is not None
    assert successor is None
    assert [grant.owner for grant in (await lock.read_state(TIMEOUT_S)).grants] == ["b"]


async def test_register_failure_is_raised_and_leaves_the_lock_free(shared: SharedRegister) -> None:
    lock = shared.lock()
    shared.register.next_failure = NotChanged("no quorum")
    with pytest.raises(NotChanged):
        await lock.acquire(lock_request("a"), TIMEOUT_S)
    assert (await lock.read_state(TIMEOUT_S)).is_free


CLOCK_RATES = (1.0, 0.996, 1.004)
TOKENS = tuple("abcdef")


class DriftingClock(FakeClock):
    """The clock of one process, with its own rate and its own monotonic origin."""

    def __init__(self, true_clock: FakeClock, rate: float) -> None:
        super().__init__()
        self._true_clock = true_clock
        self._rate = rate

    def monotonic_s(self) -> float:
        return 1_000 * self._rate + self._true_clock.now_s * self._rate

    def wall_ms(self) -> int:
        return self._true_clock.wall_ms()


@dataclass
class ModelGrant:
    """A grant in the reference model."""

    token: str
    fence: int
    ttl_s: float
    renewals: int = 0


class LockMachine(RuleBasedStateMachine):
    """A state machine that runs random lock operations from several processes against the lock and the model."""

    def __init__(self) -> None:
        super().__init__()
        self.loop = VirtualTimeLoop()
        self.true_clock = FakeClock()
        self.register = MemoryRegister(self.true_clock)
        self.clocks = [DriftingClock(self.true_clock, rate) for rate in CLOCK_RATES]
        self.locks = [RegisterLock(KEY, self.register, LeaseTracker(clock)) for clock in self.clocks]
        self.grants: list[ModelGrant] = []
        self.permits = 1
        self.fence = 0
        self.first_seen_s: dict[tuple[int, int, int], float] = {}
        """The time at which a process first saw a grant, on its own clock, by (process, fence, renewals)."""
        self.holder_deadline_s: dict[int, float] = {}
        """The time until which the holder relies on each fence, if the holder has the slowest clock."""

    def teardown(self) -> None:
        self.loop.close()

    # -- the model ---------------------------------------------------------------------------------------------

    def is_expired(self, process: int, grant: ModelGrant) -> bool:
        since_s = self.first_seen_s.get((process, grant.fence, grant.renewals))
        return since_s is not None and self.clocks[process].monotonic_s() - since_s >= grant.ttl_s * RATE_MARGIN

    def grant_of(self, token: str) -> ModelGrant | None:
        found = [grant for grant in self.grants if grant.token == token]
        assert len(found) <= 1
        return found[0] if found else None

    def remove_expired(self, process: int) -> None:
        for grant in [grant for grant in self.grants if self.is_expired(process, grant)]:
            assert self.true_clock.now_s >= self.holder_deadline_s[grant.fence], (
                "the grant expired before its holder's deadline"
            )
            self.grants.remove(grant)

    def grant(self, process: int, token: str, ttl_s: float, permits: int, sent_s: float) -> None:
        own = self.grant_of(token)
        if own is not None and not self.is_expired(process, own):
            own.renewals += 1
        else:
            remaining = [grant for grant in self.grants if not self.is_expired(process, grant)]
            if len(remaining) >= permits or (remaining and permits != self.permits):
                return
            self.remove_expired(process)
            self.permits, self.fence = permits, max(self.fence + 1, self.true_clock.wall_ms())
            own = ModelGrant(token, self.fence, ttl_s)
            self.grants.append(own)
        self.record_holder_deadline(own, sent_s)

    def record_holder_deadline(self, grant: ModelGrant, sent_s: float) -> None:
        self.holder_deadline_s[grant.fence] = sent_s + grant.ttl_s / min(CLOCK_RATES)

    def record_observation(self, process: int) -> None:
        for grant in self.grants:
            name = process, grant.fence, grant.renewals
            self.first_seen_s.setdefault(name, self.clocks[process].monotonic_s())

    # -- operations --------------------------------------------------------------------------------------------

    def delay_request(self, delay_s: float) -> float:
        """Let `delay_s` pass before a request runs, and return the time at which the request was sent."""
        sent_s = self.true_clock.now_s
        self.true_clock.advance(delay_s)
        return sent_s

    @rule(
        process=st.integers(0, 2),
        token=st.sampled_from(TOKENS),
        ttl_s=st.sampled_from((1.0, 5.0, 20.0)),
        permits=st.sampled_from((1, 1, 2, 3)),
        delay_s=st.sampled_from((0.0, 0.0, 0.4, 3.0)),
    )
    def acquire(self, process: int, token: str, ttl_s: float, permits: int, delay_s: float) -> None:
        sent_s = self.delay_request(delay_s)
        own = self.grant_of(token)
        ttl_s = own.ttl_s if own is not None else ttl_s
        self.grant(process, token, ttl_s, permits, sent_s)
        result = self.loop.run_until_complete(
            self.locks[process].acquire(lock_request(token, ttl_s, permits), TIMEOUT_S),
        )
        self.record_observation(process)
        assert (result is not None) == (self.grant_of(token) is not None)

    @rule(process=st.integers(0, 2), token=st.sampled_from(TOKENS), delay_s=st.sampled_from((0.0, 0.4, 3.0)))
    def renew(self, process: int, token: str, delay_s: float) -> None:
        sent_s = self.delay_request(delay_s)
        own = self.grant_of(token)
        if own is not None:
            own.renewals += 1
            self.record_holder_deadline(own, sent_s)
        result = self.loop.run_until_complete(self.locks[process].renew(token.encode(), TIMEOUT_S))
        self.record_observation(process)
        assert (None if result is None else result.fence) == (None if own is None else own.fence)

    @rule(process=st.integers(0, 2), token=st.sampled_from(TOKENS))
    def release(self, process: int, token: str) -> None:
        own = self.grant_of(token)
        if own is not None:
            self.grants.remove(own)
        result = self.loop.run_until_complete(self.locks[process].release(token.encode(), TIMEOUT_S))
        self.record_observation(process)
        assert (None if result is None else result.fence) == (None if own is None else own.fence)

    @rule(process=st.integers(0, 2), token=st.sampled_from(TOKENS), successor=st.sampled_from(TOKENS))
    def release_to_next(self, process: int, token: str, successor: str) -> None:
        own = self.grant_of(token)
        ttl_s = 5.0
        if own is not None:
            self.grants.remove(own)
            before = self.grant_of(successor)
            ttl_s = before.ttl_s if before is not None else ttl_s
            self.grant(process, successor, ttl_s, self.permits, self.true_clock.now_s)
        released, result = self.loop.run_until_complete(
            self.locks[process].release_to_next(
                token.encode(), lock_request(successor, ttl_s, self.permits), TIMEOUT_S
            ),
        )
        self.record_observation(process)
        assert (None if released is None else released.fence) == (None if own is None else own.fence)
        assert (result is not None) == (self.grant_of(successor) is not None)

    @rule(process=st.integers(0, 2))
    def expire(self, process: int) -> None:
        self.remove_expired(process)
        self.loop.run_until_complete(self.locks[process].expire(TIMEOUT_S))
        self.record_observation(process)

    @rule(process=st.integers(0, 2))
    def read_state(self, process: int) -> None:
        self.loop.run_until_complete(self.locks[process].read_state(TIMEOUT_S))
        self.record_observation(process)

    @rule(process=st.integers(0, 2), token=st.sampled_from(TOKENS))
    def fail(self, process: int, token: str) -> None:
        self.register.next_failure = NotChanged("no quorum")
        with pytest.raises(NotChanged):
            self.loop.run_until_complete(self.locks[process].release(token.encode(), TIMEOUT_S))

    @rule(seconds=st.sampled_from((0.1, 1.0, 1.02, 4.0, 5.0, 5.1, 20.0, 20.3)))
    def time_passes(self, seconds: float) -> None:
        self.true_clock.advance(seconds)

    # -- invariants --------------------------------------------------------------------------------------------

    @invariant()
    def register_matches_the_model(self) -> None:
        state = decode(self.register.value)
        stored = [(grant.owner, grant.fence, grant.renewals) for grant in state.grants]
        assert stored == [(grant.token, grant.fence, grant.renewals) for grant in self.grants]
        assert state.fence == self.fence

    @invariant()
    def holders_fit_the_permits_and_fences_increase(self) -> None:
        state = decode(self.register.value)
        assert len(state.grants) <= state.permits
        fences = [grant.fence for grant in state.grants]
        assert fences == sorted(set(fences))


TestRegisterLockModel = LockMachine.TestCase
TestRegisterLockModel.settings = settings(max_examples=150, stateful_step_count=40)


@pytest.mark.parametrize("is_applied", [True, False])
async def test_operations_are_safe_to_retry_after_an_unknown_outcome(shared: SharedRegister, is_applied: bool) -> None:
    lock = shared.lock()

    async def retry_once(step: str, *args: object) -> object:
        shared.register.next_failure = MayBeChanged("unknown outcome")
        shared.register.is_applied = is_applied
        try:
            return await getattr(lock, step)(*args, TIMEOUT_S)
        except MayBeChanged:
            return await getattr(lock, step)(*args, TIMEOUT_S)

    held = await retry_once("acquire", lock_request("a", permits=2))
    assert held is not None
    state: LockState = await lock.read_state(TIMEOUT_S)
    assert [grant.fence for grant in state.grants] == [held.fence]
    await retry_once("renew", b"a")
    await retry_once("release", b"a")
    assert (await lock.read_state(TIMEOUT_S)).is_free


def test_model_detects_a_tracker_that_expires_leases_early() -> None:
    machine = LockMachine()
    machine.acquire(0, "a", 5.0, 1, 0.0)
    machine.read_state(1)
    tracker = machine.locks[1]._leases
    tracker._seen[KEY] = {name: (since_s - 100, grant) for name, (since_s, grant) in tracker._seen[KEY].items()}
    with pytest.raises(AssertionError):
        machine.acquire(1, "b", 5.0, 1, 0.0)
    machine.teardown()
