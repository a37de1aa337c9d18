"""Determines which cluster a node belongs to, and keeps it from founding a second one.

Start with membership_state.py, which holds the node's topology and node id. At startup, stored_identity.py compares the
data directory with the settings. joining.py waits until a cluster admits the node, and survey.py asks the other nodes
which cluster they belong to. The rules that need no I/O are in membership/founding.py.
"""
