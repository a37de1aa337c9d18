"""Multi-key transactions, single atomic operations, and writes that carry an idempotency key.

Start with transaction.py, which has the commit protocol for one attempt. service.py is the entry point: it retries
attempts and resolves the intents of failed coordinators. outcomes.py has the request and result types.
"""
