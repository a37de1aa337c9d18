"""Code that several commands of the `kvstore` program share.

Start reading at `global_options.py` (which cluster, engine or file a command uses) and `connect.py` (how a command
opens it). `options.py` has the shared click options, and `errors.py` defines the exit codes. Each subpackage serves
one group of commands, except `terminal`, which all of them use.
"""
