"""Distributed locks and votes (write-once decisions) on a cluster, with queues of waiting clients and lease expiry.

The lock and vote algorithms are in cluster/model/locks and work on any register. This package runs them on replicated
keys. Start with service.py, the entry point. Then read proxy.py, which runs on the node that the client is connected
to, and manager.py, which runs on the primary of the lock's key.
"""
