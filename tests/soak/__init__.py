"""Soak tests, which check that a cluster with constant live data stops growing.

Start reading at rounds.py. virtual.py runs the rounds in virtual time, and real.py on node processes.
"""
