"""The rules by which several transactions, the *members* of a group, share one attempt and its transaction record.

Each member locks, confirms and unlocks its own keys as in transaction.py, and only the decide phase is shared. The
record lists the version of each committed intent, and every other intent is rolled back. A member that fails or is
late is therefore left out of that list, and the others commit without it. To other nodes, a group looks like one
transaction.

This module does no I/O, so the tests in tests/simulation/protocol run it unchanged. group_runner.py forms the groups.
"""

from collections.abc import Collection, Mapping

from kvstore.cluster.model.intents import CommitOrAbort, TxnApplied, TxnAttempt, TxnOutcome


class Group:
    def __init__(self, attempt: TxnAttempt) -> None:
        self.attempt = attempt
        self.keys: set[bytes] = set()
        """The keys of all members, including those that have left."""
        self.is_sealed = False
        self._versions: dict[bytes, int] = {}
        self._locked_members = 0

    def join(self, keys: Collection[bytes]) -> bool:
        """Admit a member, unless another one has one of its keys, whose intent it would take for its own."""
        if not self.keys.isdisjoint(keys):
            return False
        self.keys.update(keys)
        return True

    def add(self, versions: Mapping[bytes, int]) -> bool:
        """Include the intents of a member that has confirmed its keys. Return False if the member is too late."""
        if self.is_sealed:
            return False
        self._versions.update(versions)
        self._locked_members += 1
        return True

    def seal(self) -> CommitOrAbort:
        """Return the commit of the members that were added so far. It is safe to call this at any time."""
        self.is_sealed = True
        return CommitOrAbort(self.attempt, TxnOutcome(self.attempt.number, self._versions, b"", TxnApplied([])))

    def on_unlocked(self) -> bool:
        """Count a committed member that has unlocked all its keys. Return True if the record may now expire."""
        self._locked_members -= 1
        return not self._locked_members
