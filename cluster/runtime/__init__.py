"""Clocks and asyncio helpers that the cluster and the client share.

clock.py defines the injectable time source, ballot_clock.py generates ballots, and tasks.py supervises background
tasks. The modules are largely independent of each other.
"""
