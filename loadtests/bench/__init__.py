"""Benchmarks that compare kvstore's throughput and latency with etcd, diskcache or a bare HTTP server.

Start with cases.py, which lists the cases that command.py runs. scripts.py builds their requests, load_generator.py
sends them, and systems.py starts the servers. client.py, embedded.py and startup.py are separate benchmarks of the
Python client, the embedded file and the command line. The package many_keys measures work on millions of keys, and
the package sites measures members that are far apart.
"""
