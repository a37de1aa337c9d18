"""Checks the fencing tokens of requests against their locks."""
