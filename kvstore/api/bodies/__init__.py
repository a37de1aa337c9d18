"""The formats of request and response bodies."""
