"""Parses what users configure: addresses, durations, other values and the files that hold them.

Start with text_values.py, which parses the values of flags, environment variables and files.
"""
