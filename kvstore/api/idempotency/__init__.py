"""Fingerprints of requests, which tell a retry from a different request that reuses an idempotency key."""
