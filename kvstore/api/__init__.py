"""The rules and formats that the server and the client share, so that both sides agree on them.

Start with limits.py and validation.py for what a request may contain, paths.py for the HTTP routes, and
error_mapping.py for the errors that users see. The package also has the parsers for addresses, durations and settings.
It does no network I/O.
"""
