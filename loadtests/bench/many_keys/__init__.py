"""Benchmarks of work on many keys.

Each of bulk.py, scale.py, queue.py, interference.py and dead.py is a command of `python -m loadtests`. jobs.py has the
bulk jobs that they share, and single_requests.py generates the requests whose latency interference.py measures.
"""
