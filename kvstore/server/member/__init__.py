"""A node as a member of its cluster. The HTTP server reaches the cluster only through this package.

cluster_operations.py runs reads and writes, and cluster_view.py reports the cluster's status. membership_state.py,
cluster_identity.py and joining.py determine which cluster the node belongs to, and cluster_survey.py looks for a second
one. sweeper.py removes expired tokens. Nothing here depends on HTTP.
"""
