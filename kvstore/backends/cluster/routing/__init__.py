"""Chooses the endpoint that can serve a request without forwarding it to another node.

Routing is only an optimization. Any node can serve any key, so a wrong choice costs one extra hop between nodes and
never affects correctness.

Start with route.py, which finds the key of a request. table.py maps a key to an endpoint, and router.py keeps that
table up to date in the background. If round_trips.py finds that some endpoints are far away, nearest.py chooses among
the near ones instead.
"""
