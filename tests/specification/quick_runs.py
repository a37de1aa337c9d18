"""The runs of `make test`, which together take about two minutes on two cores. Mutants face the same runs."""

EXAMPLES = {"file": 60, "node": 48, "cluster": 10, "large": 3, "etcd": 6}
"""The number of examples for each store."""
