"""The load test behind `kvstore loadtest`. This directory is installed as `kvstore.loadtest`.

locust_run.py starts Locust and follows it from outside, and own_keys.py prepares and removes the run's keys. Inside
Locust, locustfile.py loads the simulated users (users.py) and the hooks (load_test.py), which compare the results with
thresholds.toml. The levels package measures the consistency levels without Locust.

Importing Locust patches the standard library for gevent, so only the modules that run inside Locust may import it.
"""
