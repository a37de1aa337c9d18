"""The messages with which nodes put a changed policy into force, and exchange the usage of quotas."""

import msgspec

from kvstore.cluster.model.quotas import Usage


class PoliciesAdopted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=121):
    """The reply to AdoptPolicies."""

    epoch: int
    """The member's topology epoch, which shows whether the sender may have missed a new member."""
    age_ms: int = 0
    """For how long the member has reported this table, less the excess of its long grants (history/lease.py)."""


class AdoptPolicies(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=121):
    """Asks a member to read the policies, and to reply once it enforces them and has them on its disk.

    The member also waits for its writes that follow the earlier policies.
    """


class ReadQuotaUsage(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=90):
    """Asks a member what its replica holds under prefixes with a quota."""

    prefixes: list[bytes] | None = None
    """None stands for all of them."""


class QuotaUsage(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=90):
    """The reply to ReadQuotaUsage."""

    partitions: list[int]
    """The partitions of which the member has a complete replica."""
    by_prefix: dict[bytes, dict[int, Usage]]
    """The usage in each partition that has some."""
    counting: list[bytes]
    """The prefixes whose usage is too low, because the member is still counting their keys."""
    policies_version: int = 0
    """The version of the member's policy table."""
