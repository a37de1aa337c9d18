"""The `kvstore verify` command, which checks a history of client operations for consistency violations.

Start reading at command.py. runs.py records a new history against a running store or a local cluster, and render.py
prints the result. The workloads, faults and checkers are in kvstore.tools.verify.
"""
