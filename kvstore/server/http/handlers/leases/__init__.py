"""Handles locks, elections and votes. Start with locks.py."""
