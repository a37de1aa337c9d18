"""The interface that a third-party engine implements, and the types that it returns."""

from kvstore.backends.engines.engine import (
    Cell,
    Change,
    Compacted,
    Engine,
    Found,
    Lease,
    LeasedPut,
    RangeSummary,
    Write,
)

__all__ = ["Cell", "Change", "Compacted", "Engine", "Found", "Lease", "LeasedPut", "RangeSummary", "Write"]
