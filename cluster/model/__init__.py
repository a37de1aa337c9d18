"""The data types and pure rules that the cluster shares with the client, the file backend and the etcd backend.

Nothing in this package does network or disk I/O. Start with requests.py, which defines the requests that the
coordinator accepts and their outcomes. Then read changes.py and operations.py, which define what a write does to the
record of a key.
"""
