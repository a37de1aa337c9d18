"""Simulates nodes that start on empty, moved and reverted data directories, and checks that no second cluster forms.

The main simulator replaces the peer transport. This one replaces only the sockets, so the real handshake, survey and
identity checks run. Start with scenarios.py.
"""
