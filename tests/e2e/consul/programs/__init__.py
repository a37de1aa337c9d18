"""Runs third-party programs, unchanged, on the Consul gateway while kvstore nodes are killed.

`make test-all` collects only test_short_runs.py. `make compat` installs the programs, and also runs the modules whose
names begin with `slow_`. The other modules drive one program each, or start the cluster and the gateways.
"""
