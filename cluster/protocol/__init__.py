"""The replication protocol (CASPaxos per key) and the messages between nodes.

The code here does no I/O, reads no clock and uses no randomness, so the simulator can run it deterministically. Read
acceptor.py, quorum.py and writes/proposer.py in that order. messages/ has everything that nodes send to each other.
"""
