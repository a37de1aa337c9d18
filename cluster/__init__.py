"""The distributed part of kvstore: replication, consensus, membership, repair, locks, transactions and watches.

Start reading at node.py, whose ClusterNode is the interface to the server, and at assembly.py, which shows how the
components fit together. The subpackages form layers, and each imports only from the layers below it:

    identity                                                   which cluster the node belongs to (it uses node.py)
    commands                                                   the pipeline that every write of a client passes
    outbox                                                     weak increments and appends that wait for a quorum
    history                                                    policies for prefixes, and the history of keys
    tokens                                                     every member's copy of the token table
    rebalancing, snapshots, transactions, watching, tracing    features that are built on reads and writes
    locks, recovery, repair                                    locks, and keeping replicas complete and equal
    monitors                                                   the checks of this node's disk and clock
    coordination                                               executes reads and writes across replicas
    link, replica                                              connections, and this node's data
    membership, admission, write_path                          topology, health, overload, and the hooks of writes
    protocol                                                   messages and the CASPaxos algorithms, without I/O
    model                                                      requests, outcomes and changes, shared with the client
    runtime                                                    clocks, tasks and other utilities
"""
