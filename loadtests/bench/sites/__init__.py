"""Benchmarks of three members at three sites, beside etcd: `python -m loadtests sites`.

round_trips.py measures healthy sites, and outages.py measures failed ones. deployment.py starts the members, and
network.py delays the traffic between them.
"""
