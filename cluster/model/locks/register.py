"""The register interface: one linearizable value, which is all the storage that a lock or a vote needs.

Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing Systems" (1995), show that an algorithm for
shared registers also works over messages. So lock.py and vote.py depend only on this interface, which has two
implementations:

- In a cluster, a register is a key that is read and written at the strong level (the cluster.locks package).
- In the file backend, a register is a row of a SQLite file that several processes on one host share.
"""

from collections.abc import Callable
from typing import Protocol

import msgspec

RegisterFunction = Callable[[bytes | None, int], bytes | None]
"""Computes a register's new value from its current value (None if unset) and the time in Unix milliseconds. Returning
None leaves the register unchanged. The function must be pure, because one change can call it several times with
different values.
"""


class RegisterResult(msgspec.Struct, frozen=True, gc=False):
    """The result of an atomic read-modify-write of a register (a single linearizable value)."""

    value: bytes | None
    """The register's value after the change. The value is committed, so no later read returns an older one."""
    is_new: bool
    """True if the function wrote a new value, and False if it left the register unchanged."""
    version: int = 0
    """The version of the key that holds `value` in a cluster, or 0 if there is none."""


class RegisterError(Exception):
    """The base class for failures to read or update a register (a single linearizable value, such as a lock's state).

    The subclass says whether the value may have changed.
    """

    def __init__(self, reason: object) -> None:
        super().__init__(str(reason))
        self.reason = reason
        """The underlying failure. In a cluster, this is a request outcome such as ReplicasUnavailable
        (model/requests.py).
        """


class NotChanged(RegisterError):
    """The stored value was unavailable. The update was not applied and never will be. `reason` has the details."""


class MayBeChanged(RegisterError):
    """The outcome is unknown: the update may have been applied, or may be applied later. `reason` has the details."""


class Register(Protocol):
    """One linearizable value of bytes that supports atomic read-modify-write."""

    async def read(self, timeout_s: float) -> bytes | None:
        """Return the register's committed value, or None if it is unset. Raise NotChanged if it is unavailable."""

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        """Read the value, apply `function` and write the result as one atomic step.

        Raise NotChanged or MayBeChanged on failure.
        """
