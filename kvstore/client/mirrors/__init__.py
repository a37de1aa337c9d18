"""Mirrors, which keep the keys under a prefix in the application's memory, with a bound on their age.

mirror.py has the mappings that applications read. follower.py keeps their contents (contents.py) current with a watch,
and callbacks.py tells the application about each change.

forks.py resumes mirrors in forked workers. persistence.py saves their state for later processes, in shared memory
(shared_state.py) and on disk (cache_file.py). Both use the format in state_log.py and the rules in saved_state.py.
"""
