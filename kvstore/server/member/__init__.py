"""A node as a member of its cluster. The HTTP server reaches the cluster only through this package.

cluster_operations.py runs reads and writes, and cluster_view.py reports the cluster's status. sweeper.py removes
expired tokens, and identity_settings.py passes the node's settings to cluster/identity. Nothing here serves HTTP.
"""
