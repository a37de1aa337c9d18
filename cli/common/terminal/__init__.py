"""Prints results, tables and progress. Start with output.py."""
