"""Distributed locks and votes on a cluster: queues the clients that wait for a lock, and expires leases.

The lock and vote algorithms are in cluster/model/locks and work on any register. This package runs them on replicated
keys. Start with service.py, the entry point. Then read proxy.py, which runs on the node that the client is connected
to, and manager.py, which runs on the primary of the lock's key.
"""
