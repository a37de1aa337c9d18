"""The parsed address that the constructor of a third-party engine receives."""

from kvstore.backends.engines.address import Address

__all__ = ["Address"]
