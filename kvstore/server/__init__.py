"""The kvstore server: everything that runs inside `kvstore serve` on top of the cluster and storage packages.

Start with node/, which assembles and runs a node. http/ implements the HTTP API on top of member/, config/ reads the
settings, and auth/ and tls/ secure the node's ports. logs.py, metrics.py, stats/ and tracing/ report what the node is
doing.
"""
