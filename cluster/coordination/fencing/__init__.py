"""Checks the fencing tokens of requests against their locks. Start with granted_fences.py."""
