"""Watches: turns the writes that replicas accept into a stream of change events for clients.

Each replica appends what it accepts to an in-memory change log (change_log.py). A node with watch subscribers tails the
logs of all members (log_tailer.py), and emits an event for each committed change (feed.py). Start with service.py, the
entry point. For a client's mirror, progress.py also proves that a watch is current. See docs/guides/watch.md.
"""
