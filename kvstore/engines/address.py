"""The parsed address that the constructor of a third-party engine receives."""

from kvstore import moved_modules
from kvstore.backends.engines.address import Address

__all__ = ["Address"]
__getattr__ = moved_modules.old_names(__name__)
