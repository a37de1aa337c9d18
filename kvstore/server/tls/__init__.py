"""TLS for a node's HTTP port and peer port.

files.py determines which files each port uses, credentials.py loads and validates them, and port.py reloads them while
the node runs. Only files.py can be imported without loading the `cryptography` package.
"""
