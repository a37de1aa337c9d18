"""The name by which a node recognises the Python client."""

USER_AGENT = "kvstore-python"
"""The client's User-Agent header. A stopping node sends a last 503 response on the idle connections of this client."""
