"""The backends that the client can keep its data in: a kvstore cluster, a shared file, or an engine such as etcd.

Start with store.py, which defines the interface between the client and a backend. The packages `cluster`, `file` and
`engines` implement that interface. The file and the engine backends have no kvstore server, so they evaluate operations
in the client's process, with local_store.py and local_ops.py. `kvstore.scheduling` lets a synchronous client run a
backend's coroutines without an event loop.
"""
