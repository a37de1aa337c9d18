"""Admission control for HTTP requests: rejects work early when the node cannot finish it in time.

Start reading at `overload.py`, which decides which requests to admit. `rejection_delay.py` slows down clients that
retry without a pause, `loop_lag.py` measures how far the event loop is behind, `value_budget.py` limits the memory
that large values use, and `rate_limits.py` limits the requests of each access token with `token_bucket.py`.
"""
