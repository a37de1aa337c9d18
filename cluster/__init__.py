"""The distributed part of kvstore: replication, consensus, membership, repair, locks, transactions and watches.

Start reading at node.py, whose ClusterNode is the interface to the server, and at assembly.py, which shows how the
components fit together. The subpackages form layers, and each imports only from the layers below it:

    history                                                    policies for prefixes, and the history of keys
    rebalancing, snapshots, transactions, watching, tracing    features that are built on reads and writes
    locks, recovery, repair                                    locks, and keeping replicas complete and equal
    coordination                                               executes reads and writes across replicas
    link, replica, monitors                                    connections, this node's data, its disk and clock
    membership, admission                                      topology, node health and overload protection
    protocol                                                   messages and the CASPaxos algorithms, without I/O
    model                                                      requests, outcomes and changes, shared with the client
    runtime                                                    clocks, tasks and other utilities
"""
