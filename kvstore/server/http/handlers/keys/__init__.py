"""Handles the requests that read or write one key."""
