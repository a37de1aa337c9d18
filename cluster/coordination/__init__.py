"""Executes reads and writes across replicas, by running the I/O-free algorithms of the protocol package.

This package sends the messages, waits for the replies and enforces the deadlines. Start reading at coordinator.py,
which routes each request into the reading or the writing subpackage. driver.py runs one protocol algorithm to its end,
and hints.py implements hinted handoff.
"""
