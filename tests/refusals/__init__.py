"""Runs everything that writes or waits for a user against every reason for which a store refuses requests.

Each test in rows/ is a row of the table, and columns.py has its columns. To run some cells, name their file:

    python -m pytest tests/refusals/rows/commands.py -k "rollback and quota"
"""
