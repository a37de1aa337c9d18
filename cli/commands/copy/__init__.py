"""The `copy` command, which copies keys between clusters, embedded stores, backups and etcd.

Start reading at `command.py`. `endpoints.py` parses FROM and TO, `run.py` opens both and chooses how to copy, and
`render.py` prints the result. `guarding.py` sets up the check that FROM is still the same store, and
`policy_access.py` checks what --policies needs. The copying itself is in `kvstore/tools/copy/`.
"""
