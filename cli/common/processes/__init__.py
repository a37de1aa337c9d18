"""Runs and stops the user's own commands."""
