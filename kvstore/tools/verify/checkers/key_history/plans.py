"""Checks that a rollback plan leads to a state that the store once had.

Such a state is the result of a set of changes that has every transaction completely or not at all, and that has no
change of a key without the earlier ones. The order of unrelated changes is not checked, because their times come from
different clocks.
"""

from collections.abc import Iterator

from kvstore.tools.verify.checkers.key_history.changes import Change, ChangeLog, Problem, end_of
from kvstore.tools.verify.describe import describe_value
from kvstore.tools.verify.history import Operation


def plan_problems(log: ChangeLog, plan: Operation) -> Iterator[Problem]:
    """Yield a problem if the planned state never existed or belongs to another time, or a key is needlessly unknown."""
    writers: dict[str, Change] = {}
    for key, value in plan.result.items():
        if value is None:
            continue
        if (change := log.find(key, value)) is None:
            yield f"The plan gives {key!r} the value {describe_value(value)}, which it never had.", []
            return
        writers[key] = change
    due = [change for key in plan.result for change in log.by_key.get(key, ()) if _is_due(change, plan)]
    for change in _with_predecessors(log, plan, [*writers.values(), *due]):
        if change.time_ms is not None and change.time_ms > plan.argument:
            yield f"The plan for the time {plan.argument} includes a change of the time {change.time_ms}.", [change]
        for key in sorted(change.effective_keys & change.versions.keys() & plan.result.keys()):
            if _is_left_out(log, change, key, writers.get(key)):
                message = (
                    f"The plan for the time {plan.argument} leaves {key!r} at {describe_value(plan.result[key])}, but "
                    f"that time or the other keys require its later change to {describe_value(change.values[key])}."
                )
                yield message, [change]
    if plan.extra.get("clocks_jump") is True:
        return  # A node that starts with a wrong clock can misdate an entry, which no response need reveal.
    for key in plan.extra.get("unknown", ()):
        if (change := _certainly_kept(log, plan, key)) is not None:
            yield f"The plan reports {key!r} as unknown, although its history must reach back far enough.", [change]


def _is_due(change: Change, plan: Operation) -> bool:
    """Return True if the change is known to be no later than the plan's time."""
    return change.time_ms is not None and change.time_ms <= plan.argument


def _with_predecessors(log: ChangeLog, plan: Operation, changes: list[Change]) -> list[Change]:
    """Return the changes together with all others that the planned state must then include.

    A change that ran during the plan is left out unless the plan's time was `past` on all clocks, because it could
    otherwise get an earlier time after the plan had read some of its keys.
    """
    included: dict[Change, None] = {}
    while changes:
        change = changes.pop()
        if change in included or not (change.applied_by < plan.invoked or plan.extra.get("past")):
            continue
        included[change] = None
        for key in sorted(change.effective_keys & change.versions.keys()):
            changes += [
                other
                for other in log.by_key[key]
                if key in other.effective_keys and 0 < other.versions.get(key, 0) < change.versions[key]
            ]
            is_deleted = key in plan.result and plan.result[key] is None and change.values[key] is not None
            if is_deleted and not log.has_unknown_delete(key) and (delete := _next_delete(log, change, key)):
                changes.append(delete)
    return list(included)


def _next_delete(log: ChangeLog, change: Change, key: str) -> Change | None:
    deletes = (other for other in log.by_key[key] if other.values[key] is None)
    later = [other for other in deletes if other.versions.get(key, 0) > change.versions[key]]
    return min(later, key=lambda other: other.versions[key], default=None)


def _is_left_out(log: ChangeLog, change: Change, key: str, writer: Change | None) -> bool:
    """Return True if the key's planned state, the value of `writer` or absence, is older than the change."""
    if writer is not None:
        return 0 < writer.versions.get(key, 0) < change.versions[key]
    return change.values[key] is not None and not log.has_unknown_delete(key) and not _next_delete(log, change, key)


def _certainly_kept(log: ChangeLog, plan: Operation, key: str) -> Change | None:
    """Return a change from before the plan's time whose entry cannot have been removed, if there is one."""
    changes = [change for change in log.by_key.get(key, ()) if change.operation.invoked < end_of(plan)]
    if not changes or log.erasures[key] or 0 in log.limits(key, changes[0].operation.invoked, end_of(plan)):
        return None
    for change in changes:
        if _is_due(change, plan) and change.applied_by < plan.invoked and key in change.effective_keys:
            since = sum(other.applied_by >= change.operation.invoked for other in changes)
            if since <= log.lowest_limit_since(change, key, plan):
                return change
    return None
