"""Makes the attempts of one request, until the request succeeds, fails permanently or reaches its deadline.

Start with retry_policy.py, which decides when a retry is safe and which error the caller gets. attempts.py sends the
attempts, and call_builder.py builds the HTTP request for each attempt.
"""
