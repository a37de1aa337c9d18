"""The checks of a finished run, based on the clients' responses and on the final contents of the disks."""

from collections import defaultdict
from itertools import count
from typing import TYPE_CHECKING

from kvstore.cluster.model.locks.vote import VoteOutcome
from kvstore.storage.fences import merge_fences
from kvstore.tools.verify.checkers import key_history, registers
from kvstore.tools.verify.describe import describe_operation
from kvstore.tools.verify.verdict import Verdict
from tests.simulation import bounded_clients, quorum_clients, weak_races
from tests.simulation.history import ClientOperation, Violation, is_write, to_verify_history
from tests.simulation.partitions import LATER_S

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld


class LockChecker:
    """Checks mutual exclusion and fencing tokens.

    A lease counts from the moment at which the client sent its acquire or renew request, which is all that the client
    can rely on.
    """

    def __init__(self) -> None:
        self._numbers = count(1)
        self._holds: dict[str, tuple[int, str, float]] = {}
        self._fences: defaultdict[str, list[tuple[int, float, float]]] = defaultdict(list)
        self.sections = 0

    def note_grant(self, lock: str, fence: int, requested_at: float, granted_at: float) -> None:
        """Record a grant that a client has received."""
        self._fences[lock].append((fence, requested_at, granted_at))

    def hold(self, lock: str, name: str, until_s: float, now_s: float) -> int:
        """Record that a client starts to rely on the lock, and return an id. Raises Violation if the lock is held."""
        other = self._holds.get(lock)
        if other is not None and other[2] > now_s:
            raise Violation(f"{name} and {other[1]} both hold the lock {lock}, the latter until {other[2]:.4f}")
        self.sections += 1
        number = next(self._numbers)
        self._holds[lock] = number, name, until_s
        return number

    def note_renewal(self, lock: str, number: int, until_s: float, now_s: float) -> None:
        """Extend a hold. Raises Violation if another client has acquired the lock in the meantime."""
        held = self._holds[lock]
        if held[0] != number:
            raise Violation(f"The lock {lock} was renewed although {held[1]} now holds it")
        self._holds[lock] = number, held[1], until_s

    def note_release(self, lock: str, number: int) -> None:
        """Record that the client no longer relies on the lock."""
        if self._holds[lock][0] == number:
            del self._holds[lock]

    def check(self) -> None:
        """Raise Violation if a fencing token was granted twice, or is not higher than all earlier ones."""
        for lock, fences in self._fences.items():
            by_grant_time = sorted(fences, key=lambda grant: grant[2])
            if len({fence for fence, _, _ in fences}) < len(fences):
                raise Violation(f"A fencing token of {lock} was granted twice: {fences}")
            for fence, requested_at, _ in fences:
                before = [other for other, _, granted_at in by_grant_time if granted_at < requested_at]
                if before and max(before) >= fence:
                    raise Violation(f"The fencing token {fence} of {lock} was granted after {max(before)}")


class VoteChecker:
    """Checks that each vote has one winner, which never changes."""

    def __init__(self) -> None:
        self.winners: dict[str, str] = {}
        self._deciders: dict[str, str] = {}

    def note_proposal(self, name: str, candidate: str, outcome: VoteOutcome) -> None:
        """Record the response to a proposal. Raises Violation if it contradicts an earlier response."""
        winner = outcome.decision.winner.candidate
        if outcome.is_new:
            if winner != candidate:
                raise Violation(f"The proposal of {candidate} reportedly decided the vote {name}, but {winner} won")
            if name in self._deciders:
                raise Violation(f"Both {candidate} and {self._deciders[name]} reportedly decided the vote {name}")
            self._deciders[name] = candidate
        self.note_winner(name, winner, candidate, was_decided=False)

    def note_winner(self, name: str, winner: str | None, client: str, *, was_decided: bool) -> None:
        """Record the winner that a client saw. Raises Violation if it contradicts an earlier response.

        `was_decided` is True if some client already knew the winner when the request was sent.
        """
        if winner is None:
            if was_decided:
                raise Violation(f"{client} saw the vote {name} as undecided after {self.winners[name]} had won it")
        elif self.winners.setdefault(name, winner) != winner:
            raise Violation(f"Both {winner} and {self.winners[name]} won the vote {name}")


def check_run(world: SimulatedWorld) -> None:
    """Run all checks on a finished run, and raise Violation for the first one that fails."""
    world.locks.check()
    world.epochs.check()
    world.history.resolve_versions()
    for mirror in world.mirrors:
        mirror.check()
    quorum_clients.check(world)
    bounded_clients.check(world)
    for key, operations in sorted(world.history.by_key().items()):
        _check_values_were_written(key, operations)
        _check_versions_identify_values(world, key, operations)
        _check_no_acknowledged_write_is_lost(world, key, operations)
        _check_fencing(world, key, operations)
        _check_later_write_wins(world, key, operations)
    for race in world.races:
        if not _were_all_copies_lost(world, race.write.key, race.write):
            weak_races.check(world, race)
    world.transactions.check(world.history.operations)
    if world.history.operations:
        _check_linearizable(world)
    for finding in key_history.check(world.history_calls.history()).findings[:1]:
        operations = (f"  {op.start:.4f}..{op.end} {describe_operation(op)}" for op in finding.operations)
        raise Violation("\n".join([f"History of {finding.key}: {finding.message}", *operations]))


def _check_linearizable(world: SimulatedWorld) -> None:
    """Check that strong operations are linearizable. A weak write may take effect at any later time, or never."""
    result = registers.check(to_verify_history(world.history.operations))
    if result.verdict is not Verdict.VALID:
        finding = result.findings[0] if result.findings else None
        key = finding.key if finding is not None else result.undecided[0]
        listing = "\n".join(
            f"  {operation.start:.4f}..{operation.end or float('inf'):.4f} {operation.process} {operation.kind} "
            f"{operation.expected or ''} "
            f"{operation.value or ''} {operation.outcome} {operation.seen or ''}"
            for operation in world.history.by_key()[key]
        )
        raise Violation(f"The history of {key} is not linearizable, {result.verdict}:\n{listing}")


def _check_values_were_written(key: str, operations: list[ClientOperation]) -> None:
    """Check that every value that was read comes from a write that was not reported as not applied.

    There is one exception. An attempt of a write with a request id can reach a minority, where a weak read finds it,
    and a later attempt can then find the condition false (docs/design/protocol.md, "Retry-safe writes").
    """
    written = {
        operation.value
        for operation in operations
        if is_write(operation) and operation.outcome not in ("fail", "conflict")
    }
    never_chosen = {
        operation.value for operation in operations if operation.has_request_id and operation.outcome == "conflict"
    }
    for operation in operations:
        if operation.kind == "weak-read" and operation.seen in never_chosen:
            continue
        if operation.seen is not None and operation.seen not in written:
            raise Violation(
                f"{operation.process} read {operation.seen} from {key}, but that value was never written or was "
                "reported as not applied"
            )


def _check_versions_identify_values(world: SimulatedWorld, key: str, operations: list[ClientOperation]) -> None:
    """Check that a version of the key always identifies the same value."""
    for operation in operations:
        if operation.outcome == "ok" and operation.seen is not None and operation.version:
            value = world.history.values.get((key, operation.version))
            if value is not None and value != operation.seen:
                raise Violation(
                    f"{operation.process} read {operation.seen} as version {operation.version} of {key}, but "
                    f"that version has the value {value}"
                )


def _check_no_acknowledged_write_is_lost(world: SimulatedWorld, key: str, operations: list[ClientOperation]) -> None:
    """Check that no acknowledged write has a higher version than the key's final one. Versions only grow."""
    final, watermark = world.final_record(key)
    last = max(final.version if final is not None else 0, watermark)
    for operation in operations:
        if (
            not is_write(operation)
            or operation.kind == "expiry"
            or operation.outcome != "ok"
            or operation.version <= last
        ):
            continue
        if not _were_all_copies_lost(world, key, operation):
            raise Violation(
                f"Lost write: {operation.process} wrote {operation.value} to {key} ({operation.kind}, version "
                f"{operation.version}, acknowledged by {', '.join(operation.replicas)}), but the final version "
                f"is {last}"
            )


def _check_later_write_wins(world: SimulatedWorld, key: str, operations: list[ClientOperation]) -> None:
    """Check that a put or delete has a higher version than every write acknowledged more than a second before it.

    The rule needs exact clocks.
    """
    if not world.options.has_exact_clocks:
        return
    writes = [write for write in operations if is_write(write) and write.outcome == "ok" and write.version]
    for later in writes:
        for earlier in writes:
            if earlier.end + LATER_S < later.start and earlier.version > later.version:
                raise Violation(f"A write of {key} has a lower version than an earlier one: {later} after {earlier}")


def _were_all_copies_lost(world: SimulatedWorld, key: str, operation: ClientOperation) -> bool:
    """Return True if a weak write may be lost, because every node that acknowledged it lost state or was given up.

    A strong write may never be lost. While a partition moves, a copy in the old replica set and a copy in the new one
    count as one copy, because only one of the sets survives.
    """
    if not operation.kind.startswith("weak"):
        return False
    assert operation.end is not None
    lost = {
        f"n{host}"
        for when_s, host, other_key in world.state_losses
        if when_s >= operation.start and other_key in (None, key.encode())
    }
    lost |= world.epochs.given_up_since(operation.start)
    counted = [
        set(operation.replicas) & names
        for names in world.epochs.surviving_replica_sets(key.encode(), operation.start, operation.end)
    ]
    return any(names and lost.issuperset(names) for names in (operation.replicas, *counted))


def _check_fencing(world: SimulatedWorld, key: str, operations: list[ClientOperation]) -> None:
    """Check that no request succeeds with a lower fencing token than one acknowledged or reported before it began."""
    known = [
        (operation.fence, operation.end)
        for operation in operations
        if operation.fence and operation.outcome == "ok" and operation.end is not None
    ]
    known += [(fence, when) for other_key, fence, when in world.reported_fences if other_key == key]
    for operation in operations:
        if not operation.fence or operation.outcome != "ok":
            continue
        higher = [fence for fence, when in known if when < operation.start and fence > operation.fence]
        if higher:
            raise Violation(
                f"{operation.process} wrote {operation.value} with the fencing token {operation.fence} after the "
                f"key had seen {max(higher)}"
            )
    if world.options.retention_s:
        return  # The key may have forgotten its tokens.
    final, _ = world.final_record(key)
    if known and final is not None:
        lock = key.removeprefix("under-")
        highest = max(fence for fence, _ in known)
        if (merge_fences(final.fences, None) or {}).get(lock, 0) < highest:
            raise Violation(f"The key {key} has lost the fencing token {highest} of {lock}: {final.fences}")
    elif known:
        raise Violation(f"The key {key} was purged together with its fencing token {max(known)[0]}")
