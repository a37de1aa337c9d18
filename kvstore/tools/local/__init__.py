"""Runs kvstore nodes as child processes on this machine, for `kvstore dev`, `demo`, `verify` and test fixtures.

Start with cluster.py, which assigns ports and starts and stops a whole cluster. node_process.py manages one process,
and readiness.py asks a node whether it is ready.
"""
