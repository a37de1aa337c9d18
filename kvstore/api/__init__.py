"""The rules and formats that the server and the client share, so that both sides agree on them.

Start with operations.py for the table of operations, limits.py and validation.py for what a request may contain,
paths.py for the other HTTP routes, and error_mapping.py for the errors that users see. The package also has the parsers
for addresses, durations and settings. It does no network I/O.
"""
