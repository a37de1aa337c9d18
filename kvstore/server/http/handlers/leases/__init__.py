"""Handles locks, elections and votes."""
