"""Backups: their file, how they build on each other, and their way from a cluster and into one."""
