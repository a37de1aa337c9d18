"""Code that several commands of the `kvstore` program share.

Start reading at `global_options.py` (which cluster, engine or file a command uses) and `connect.py` (how a command
opens it). `options.py` has the shared click options, `output.py` prints results, `errors.py` defines the exit codes,
and `admin_client.py` discovers the members of a cluster.
"""
