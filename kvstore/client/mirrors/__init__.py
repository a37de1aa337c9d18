"""Mirrors, which keep the keys under a prefix in the application's memory, with a bound on their age.

mirror.py has the mappings that applications read. follower.py keeps their contents (contents.py) current with a watch,
and callbacks.py tells the application about each change.
"""
