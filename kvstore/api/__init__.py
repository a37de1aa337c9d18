"""The rules and formats that the server and the client share, so that both sides agree on them.

Start with operations.py for the table of operations, and paths.py for the other HTTP routes. limits.py and rules/ say
what a request may contain, headers/ and bodies/ have the wire formats, and failures/ has the errors that users see.
parsers/ parses addresses, durations and other configuration. connections/ has the rules that the HTTP servers apply to
client connections. The rest of the package does no network I/O.
"""
