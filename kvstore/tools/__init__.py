"""The logic behind the operator commands, without any command-line parsing.

Each subpackage is independent of the terminal, and its own docstring says where to start reading:

- backup: the backup file format, incremental backups, rotation, and snapshot download and restore.
- consul: a gateway that serves Consul's key-value, session and transaction API.
- copy: copies keys between any two stores or backups, and can follow the source for a live migration.
- local: runs a cluster of node processes on this machine.
- transfer: imports keys from files and directories, and exports them.
- verify: runs workloads against a store and checks its consistency guarantees.

The modules beside them are shared. The most important is bulk_writer.py, through which copy, import and rollback write.
"""
