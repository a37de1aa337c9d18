"""Membership changes, which agree on each new topology and move partitions to their new replicas.

Start reading at admin.py, which implements the operator's commands. The other modules are:

- plans.py computes what a change would do, and outcomes.py defines the results and errors that operators see.
- topology_register.py is the consensus register in which the members choose the next topology.
- rebalancer.py advances a change from phase to phase when readiness.py says that the members are ready.
- stream.py copies partitions to their new replicas, and partition_source.py serves and later drops the old copies.
  throttle.py limits the rate of both, and blocks.py decides what to copy by comparing the replicas' rows.

The phases themselves are defined in cluster/membership/epochs.py.
"""
