"""`make campaign`: all long searches for violations, as short steps, so that an interrupted run can continue.

steps.py lists the steps, runner.py runs them, and results.py keeps their results for each revision of the code.
"""
