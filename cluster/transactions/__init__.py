"""Several keys at once, and requests that may be repeated. Begin with transaction.py."""
