"""Carries requests and replies between the nodes of a cluster, over one TCP connection per peer and direction.

Start with transport.py, the interface that the rest of the cluster uses. outgoing.py and incoming.py are the two ends
of a connection, frames.py is the wire format, and handshake.py authenticates the peers. discovery.py fetches the
topology for a node that is not a member yet.
"""
