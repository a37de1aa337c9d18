"""Parses what users configure: addresses, durations, other values and the files that hold them."""
