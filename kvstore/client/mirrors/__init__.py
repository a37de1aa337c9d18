"""Mirrors, which keep the keys under a prefix in the application's memory, with a bound on their age.

mirror.py has the mappings that applications use, and reads.py their reads. follower.py keeps the contents (contents.py)
current with one watch after another (subscription.py), and callbacks.py tells the application about each change.
atomic_subscription.py publishes only whole transactions, and fallbacks.py keeps earlier values for setting().

forks.py resumes mirrors in forked workers. persistence.py saves their state for later processes, in shared memory
(shared_state.py) and on disk (cache_file.py). Both use the format in state_log.py and the rules in saved_state.py.
"""
