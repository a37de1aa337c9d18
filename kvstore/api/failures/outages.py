"""The errors that mean "try again later". Code that catches fewer or more of them says why."""

from kvstore.errors import NoNodeReachable, OutcomeUnknown, ReadFailed, Unavailable

READ_OUTAGES = (Unavailable, NoNodeReachable, ReadFailed)
"""A request that failed with one of these errors changed nothing, so it is always safe to repeat."""
WRITE_OUTAGES = (Unavailable, NoNodeReachable, OutcomeUnknown)
"""A write that failed with one of these errors may have been applied, so repeat it only if it is idempotent."""
OUTAGES = (*READ_OUTAGES, *WRITE_OUTAGES)
"""The errors to expect from work that both reads and writes."""
