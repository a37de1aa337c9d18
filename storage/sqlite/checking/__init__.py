"""The offline corruption check behind `kvstore check`. It reads a stopped node's data directory and never changes it.

Start with inspection.py. files.py has the checks that need no SQLite, and findings.py has the result types.
"""
