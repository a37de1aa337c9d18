"""The messages with which an erasure reaches the results that nodes have cached for bounded reads."""

import msgspec


class ForgetReads(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=290):
    """Asks a member to drop its cached results for the keys under a prefix."""

    prefix: bytes


class ReadsForgotten(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=290):
    """The reply to ForgetReads."""
