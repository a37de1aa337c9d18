"""What the HTTP server uses of the rest of a node. Nothing here depends on HTTP.

The server calls the cluster through request_backend.py and reads its status from cluster_view.py. membership_state.py,
cluster_identity.py and joining.py determine which cluster the node belongs to.
"""
