"""The ways in which `multiprocessing` starts a process."""

START_METHODS = ["forkserver", "fork", "spawn"]
"""The first one is the default on Linux, and the last one on macOS and Windows."""
