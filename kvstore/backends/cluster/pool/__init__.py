"""The state that a client keeps about the nodes of its cluster, shared by all of the client's requests.

Start with node_pool.py, which chooses the order in which nodes are tried. liveness_probe.py detects unresponsive nodes,
and request_ids.py tracks the nodes' clocks in order to issue request ids.
"""
