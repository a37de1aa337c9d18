"""Load tests and benchmarks for kvstore. Nothing in this package is installed with the product.

The Locust load test starts in __main__.py (`make loadtest`). Its simulated users are in users.py, its Locust hooks in
load_test.py, and its limits in thresholds.toml. The bench package has the throughput benchmarks, and the scale package
computes the costs of large clusters. backups.py, copies.py, edits.py, jobs.py, moves.py and watches.py each measure one
feature on a fresh cluster, and are run with `python -m`.
"""
