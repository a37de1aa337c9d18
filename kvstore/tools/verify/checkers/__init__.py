"""Checkers, each of which tests a history for violations of one consistency guarantee.

Every checker module has a function `check(history, ...) -> CheckResult`, and kvstore.tools.verify.judge runs the
checkers that apply to a history. Start with registers.py, the linearizability checker, or with votes.py for a short
example.
"""
