"""Runs and stops the user's own commands. Start with child_process.py."""
