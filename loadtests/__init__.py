"""Load tests and benchmarks for kvstore. Only the directory loadtest/ is installed, as `kvstore.loadtest`.

`python -m loadtests --help` lists the commands, and __main__.py names the module of each. The bench package has the
throughput benchmarks, and the scale package has the costs of large clusters.
copies.py and watches.py each measure one feature on a fresh cluster.
"""
