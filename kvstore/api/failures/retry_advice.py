"""The advice for a write whose outcome is unknown, and cannot be found out with an idempotency key."""

RETRY_ONLY_IF_HARMLESS = (
    "A read cannot rule out that the write is still on its way, so retry only if applying it twice does no harm."
)
