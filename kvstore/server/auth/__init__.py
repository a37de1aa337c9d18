"""Access tokens, their permissions, and the audit log. The package server/http/access enforces them for each request.

Start with permissions.py. tokens.py stores the tokens in the cluster, and keyring.py caches them on each node.
saved_tokens.py keeps offline tokens across a restart, failed_attempts.py slows down token guessing, rates.py parses
rate limits, and audit.py writes the audit log. renewal.py extends and rotates tokens, and expiry.py says when to do so.
"""
