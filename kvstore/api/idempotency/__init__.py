"""Request fingerprints, which distinguish a retry from a different request that reuses the same idempotency key.

Start with fingerprints.py.
"""
