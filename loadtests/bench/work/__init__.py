"""Counts the work of each call, which repeats far better than its time. Start reading at command.py."""
