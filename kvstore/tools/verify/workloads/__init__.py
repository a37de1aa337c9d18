"""Workloads, which generate the client operations of a verification run and record them in a history.

Start reading at worker.py, which has the `Workload` base class and the client that records each operation. keys.py has
the simplest workloads.
"""
