"""Saves a mirror's state for later processes.

persistence.py is the follower's interface to two logs: the one in memory that forked workers share (shared_state.py),
and the cache file (cache_file.py, scheduled by cache_writer.py). Both use the format in state_log.py, and the rules in
saved_state.py decide which process's value is newer.
"""
