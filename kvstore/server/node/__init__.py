"""Assembles and runs one node.

Start with process.py, the entry point of `kvstore serve`, and node.py, which connects the components. The HTTP server
calls the cluster through request_backend.py and reads its status from cluster_view.py. membership_state.py,
cluster_identity.py and joining.py determine which cluster the node belongs to.
"""
