"""Mirrors, which keep the keys under a prefix in the application's memory, with a bound on their age.

mirror.py has the mappings that applications use, and reads.py their reads. state.py decides whether a read may return.
follower.py keeps the contents (contents.py) current with one watch after another (subscription.py), and callbacks.py
tells the application about each change. atomic_subscription.py publishes only whole transactions, and fallbacks.py
keeps earlier values for setting().

forks.py resumes mirrors in forked workers, and saved/ keeps their state for later processes. kvstore/DESIGN.md explains
both.
"""
