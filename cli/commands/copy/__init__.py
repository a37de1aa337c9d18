"""The `copy` command, which copies keys between clusters, embedded stores, backups and etcd.

Start reading at `command.py`. `common/locations.py` parses FROM and TO, `run.py` opens both and chooses how to copy,
and `render.py` prints the result. `preconditions.py` has the checks that run before anything is written, and
`advice.py` says what to do after a stop. The copying itself is in `kvstore/tools/copy/`.
"""
