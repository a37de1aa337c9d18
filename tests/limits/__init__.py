"""Checks that a job within a limit costs no more than its size explains, and that one beyond it is refused cheaply.

table.py has the type of a row and its checks, and meter.py measures the cost.
The rows are in rows/, test_files.py and test_policies.py.
"""
