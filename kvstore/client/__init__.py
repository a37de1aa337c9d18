"""The Python client, in a synchronous and an asynchronous form, on top of any backend (see kvstore/backends).

Start with connect.py, then read async_client.py and the modules from which it inherits its methods: keys.py,
atomic_operations.py, batches.py and prefixes.py. sync_client.py wraps the methods for code without `await`, and runs
them on the event loop in background_loop.py. Locks and elections are in locks.py and lease_holder.py, watches are in
watch.py, and keys that live as long as their process are in registration.py.
"""
