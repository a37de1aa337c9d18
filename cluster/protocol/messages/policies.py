"""The message with which a node puts a changed policy into force on another member."""

from __future__ import annotations

import msgspec


class PoliciesAdopted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=121):
    """The reply to AdoptPolicies."""

    epoch: int
    """The member's topology epoch, which shows whether the sender may have missed a new member."""


class AdoptPolicies(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=121):
    """Asks a member to read the policies, and to reply once it enforces them and has them on its disk."""
