"""The quorum checker, which tests that a read returns nothing older than an acknowledged write if R + W > N.

A read must *reflect* a write if that write was acknowledged before the read began and their quorums overlap. The read
may then return that write or any newer one. Versions decide which write is newer, so the check needs no clocks. Each
key must be absent at the start, and must never get the same value twice. Two local quorums overlap if they have
the same `site`.

A value is dated by the write that stored it, so a `touch` does not make an old value new. An absent key has no version,
and needs a delete or a value with a TTL that is new enough. A count must lie between the number of keys that cannot be
absent and the number of keys that can exist.

A replay repeats an acknowledged write with a higher W, and writes nothing itself. A prefix delete has no version, so it
is ordered only among strong writes, by time. It also passes its own W on to every write that its listing must reflect.

Versions have one exception. A weak write that races with an atomic operation can be applied on top of it, under a new
version (docs/design/protocol.md, "Weak writes and atomic operations"). It still ranks by its first version among other
weak writes, and its response has only one of the two versions.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from kvstore.cluster.model.consistency import Level, majority
from kvstore.tools.verify.describe import describe_value
from kvstore.tools.verify.history import History, Operation, OperationKind, Outcome, sort_by_invocation, version_number
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "quorums"
READS: Final = (OperationKind.QUORUM_READ, OperationKind.QUORUM_COUNT)
CHANGES: Final = (OperationKind.QUORUM_WRITE, OperationKind.TOUCH)


def check(history: History) -> CheckResult:
    """Report the first stale read of each key, and the first wrong count of each prefix."""
    losses = history.of_kinds(OperationKind.DISK_LOSS)
    prefix_deletes = history.of_kinds(OperationKind.QUORUM_PREFIX_DELETE)
    keys = {
        name: _Key(changes, losses, [op for op in prefix_deletes if name.startswith(op.key)])
        for name, changes in history.by_key(*CHANGES).items()
    }
    findings: list[Finding] = []
    checked: list[list[Operation]] = []
    for name, reads in History(op for op in history if op.is_ok).by_key(*READS).items():
        under_prefix = {other: key for other, key in keys.items() if other.startswith(name)}
        own = keys.get(name, _Key((), (), ()))
        found: list[Finding] = []
        overlapping = []
        for read in reads:
            is_count = read.kind == OperationKind.QUORUM_COUNT
            found += _check_count(read, under_prefix) if is_count else _check_read(read, own)
            if any(key.reflected_by(read) for key in (under_prefix.values() if is_count else [own])):
                overlapping.append(read)
        findings += found[:1]
        checked += [overlapping] if overlapping else []
    return make_result(NAME, findings, checked)


def _check_read(read: Operation, key: _Key) -> Iterator[Finding]:
    if read.result is None:
        sources = key.removals(read)
    else:
        sources = [put for put in key.puts(read) if put.argument == read.result]
        if not sources:
            message = (
                f"A read of {read.key!r} returned {describe_value(read.result)}, which was rejected or not written."
            )
            yield Finding(NAME, read.key, message, (read,))
            return
    if missed := key.missed_writes(read, sources):
        write = missed[0]
        kind = "delete" if write.argument is None else f"put of {describe_value(write.argument)}"
        message = (
            f"A {_describe_quorum(read, 'read')} of {read.key!r} returned {describe_value(read.result)}, which is "
            f"older than the {write.extra['level']} {kind} that was acknowledged with {_count_of(write, 'w')}."
        )
        yield Finding(NAME, read.key, message, sort_by_invocation([*sources[-1:], *missed, read]))


def _check_count(count: Operation, keys: Mapping[str, _Key]) -> Iterator[Finding]:
    present = [missed for key in keys.values() if (missed := key.missed_writes(count, key.removals(count)))]
    written = [key.missed_writes(count, puts) for key in keys.values() if (puts := key.puts(count))]
    lowest, highest = len(present), written.count([])
    if not lowest <= count.result <= highest:
        bound, proofs = (f"at least {lowest}", present) if count.result < lowest else (f"at most {highest}", written)
        message = (
            f"A {_describe_quorum(count, 'count')} of the keys under {count.key!r} returned {count.result}, but the "
            f"writes that had been acknowledged leave {bound}."
        )
        shown = sort_by_invocation([*(write for missed in proofs for write in missed), count])
        yield Finding(NAME, count.key, message, shown, is_minimal=False)


def _describe_quorum(read: Operation, noun: str) -> str:
    return f"{noun} ({read.extra['level']}, {_count_of(read, 'r')}, n={read.extra['n']})"


def _count_of(operation: Operation, name: str) -> str:
    fields = operation.extra
    return f"{name}=local at {fields['site']}" if "site" in fields else f"{name}={fields[name]}"


class _Key:
    """The writes of one key, and the rules that order them."""

    def __init__(
        self, changes: Sequence[Operation], losses: Sequence[Operation], prefix_deletes: Sequence[Operation]
    ) -> None:
        self._losses = losses
        writes = [op for op in changes if op.kind == OperationKind.QUORUM_WRITE]
        self._writes = [*(op for op in writes if not _is_replay(op)), *prefix_deletes]
        self._prefix_deletes = [op for op in prefix_deletes if op.is_ok]
        self._atomic = [op for op in changes if _is_atomic(op) and op.may_have_applied]
        self._acknowledged = sorted(filter(_is_covered, writes), key=_version, reverse=True)

    def puts(self, read: Operation) -> list[Operation]:
        """Return the puts that `read` can have seen."""
        return [write for write in self._writes if write.argument is not None and _may_see(read, write)]

    def removals(self, read: Operation) -> list[Operation]:
        """Return the deletes, and the puts with a TTL, that can have removed the key before `read` ended."""
        removals = (write for write in self._writes if write.argument is None or write.extra.get("ttl"))
        return [write for write in removals if _may_see(read, write)]

    def reflected_by(self, read: Operation) -> list[Operation]:
        """Return the writes that `read` must reflect, newest first, and then the prefix deletes."""
        prefix_deletes = [op for op in self._prefix_deletes if self._overlaps(op, read)]
        readers = (read, *prefix_deletes)
        writes = [write for write in self._acknowledged if any(self._overlaps(write, each) for each in readers)]
        return writes + prefix_deletes

    def missed_writes(self, read: Operation, sources: Sequence[Operation]) -> list[Operation]:
        """Return the writes that `read` has missed if its result comes from one of `sources`.

        The list is empty if any source is new enough. Without sources, the result is the key's initial absence.
        """
        reflected = self.reflected_by(read)
        missed: dict[int, Operation] = {}
        for source in sources:
            newer = next((write for write in reflected if self._is_older(source, write, read)), None)
            if newer is None:
                return []
            missed[newer.invoked] = newer
        return list(missed.values()) or reflected[:1]

    def _overlaps(self, write: Operation, later: Operation) -> bool:
        """Return True if `write` was acknowledged before `later` began, and their quorums share an intact replica."""
        if not _precedes(write, later):
            return False
        if not _is_weak(write) and not _is_weak(later):
            return True
        n = max(write.extra["n"], later.extra.get("n", 0))
        # Each node that was wiped or replaced since the write lowers its W by one.
        lost = {loss.key for loss in self._losses if not _precedes(loss, write) and not _precedes(later, loss)}
        if "site" in write.extra and write.extra["site"] == later.extra.get("site") and not lost:
            return True
        return bool(later.extra.get("r", majority(n)) + write.extra["w"] - len(lost) > n)

    def _is_older(self, source: Operation, write: Operation, read: Operation) -> bool:
        """Return True if it is certain that `source`, as `read` saw it, is older than the acknowledged `write`."""
        if OperationKind.QUORUM_PREFIX_DELETE in (source.kind, write.kind):
            is_ordered = source.is_ok and not (_is_weak(source) or _is_weak(write) or _is_replay(write))
            return is_ordered and _precedes(source, write)
        seen = version_number(read.version) if read.result is not None else None
        version = version_number(source.version) if source.is_ok else seen
        if source is write or version is None or version >= _version(write):
            return False
        if not _is_weak(source):
            return True
        if self._may_report_new_version(write):
            return False
        return (seen is not None and seen < _version(write)) or not self._may_be_merged_above(source, write, read)

    def _may_report_new_version(self, write: Operation) -> bool:
        """Return True if `write` may rank lower among weak writes than the version in its response suggests."""
        if not _is_weak(write) or write.extra.get("deferred"):
            return False
        overwrites = (op for op in self._acknowledged if _is_strong_overwrite(op) and not _is_replay(op))
        resets = [op for op in overwrites if _version(op) < _version(write)]
        earlier = (op for op in self._atomic if not _precedes(write, op) and _version(op) < _version(write))
        return any(not any(_precedes(atomic, reset) for reset in resets) for atomic in earlier)

    def _may_be_merged_above(self, source: Operation, write: Operation, read: Operation) -> bool:
        """Return True if the weak `source` may have been applied on top of an atomic operation that superseded `write`.

        The operation may be `write` itself. It must have seen neither `source` nor a newer unconditional write.
        """
        if _is_strong_overwrite(write):
            return False
        blockers = [op for op in (source, write) if _is_covered(op) and not _is_atomic(op)]
        return any(
            atomic.kind != OperationKind.TOUCH
            and not _precedes(read, atomic)
            and (atomic.is_open or _version(atomic) >= _version(write))
            and not any(self._overlaps(blocker, atomic) for blocker in blockers)
            for atomic in self._atomic
        )


def _is_covered(write: Operation) -> bool:
    """Return True if the write was acknowledged, and not only as an eventual write that reached no replica."""
    fields = write.extra
    return write.is_ok and not (fields["level"] == Level.EVENTUAL and fields["w"] == 1 and fields.get("unreplicated"))


def _may_see(read: Operation, write: Operation) -> bool:
    """Return True if `read` can return `write`. A weak read can see an attempt whose retry found a false condition."""
    is_visible = write.may_have_applied or (write.outcome is Outcome.CONFLICT and _is_weak(read))
    return is_visible and not _precedes(read, write)


def _precedes(first: Operation, second: Operation) -> bool:
    return first.completed is not None and first.completed < second.invoked


def _is_weak(operation: Operation) -> bool:
    return bool(operation.extra.get("level", Level.STRONG) != Level.STRONG)


def _is_atomic(change: Operation) -> bool:
    return change.kind == OperationKind.TOUCH or change.extra.get("atomic") is True


def _is_replay(write: Operation) -> bool:
    return write.extra.get("replay") is True


def _is_strong_overwrite(write: Operation) -> bool:
    return not _is_weak(write) and not _is_atomic(write)


def _version(change: Operation) -> int:
    """Return the version of a change, or 0 if it is not known."""
    return (version_number(change.version) or 0) if change.is_ok else 0
