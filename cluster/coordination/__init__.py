"""Executes reads and writes across replicas, by running the I/O-free algorithms of the protocol package.

This package sends the messages, waits for the replies and enforces the deadlines. Start reading at coordinator.py,
which routes each request to a subpackage:

- reading/ serves reads and listings.
- forwarding/ takes a strong write to the primary of its key, and writing/ proposes it there.
- weak_writing/ sends a weak or eventual write directly to the replicas, and follows it until it is safe.
- fencing/ checks the fencing token of any request.

driver.py runs one protocol algorithm to its end, and rounds.py lets the writes of many keys share their messages.
"""
