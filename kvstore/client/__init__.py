"""The Python client, in a synchronous and an asynchronous form, on top of any backend (see kvstore/backends).

Start with connect.py, then read async_client.py, which inherits its methods for keys from methods/. sync/ wraps that
client for code without `await`. Locks and elections are in locks/, watches are in watches/, mirrors are in mirrors/,
and keys that live as long as their process are in registration.py.
"""
