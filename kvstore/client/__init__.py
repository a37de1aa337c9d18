"""The Python client, in a synchronous and an asynchronous form, on top of any backend (see kvstore/backends).

Start with connect.py, then read keys.py, atomic_operations.py and async_client.py, which implement and document the
methods. sync_client.py wraps them for code without `await`, and runs them on the event loop in background_loop.py.
Locks and elections are in locks.py and lease_holder.py, and watches are in watch.py.
"""
