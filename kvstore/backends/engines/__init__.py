"""The engine backend, which runs the kvstore client on an existing distributed store such as etcd.

Start with engine.py, which defines the few operations that an engine must provide. store.py builds the whole Store
interface on those operations, and layout.py describes the keys that it stores. etcd.py is the built-in engine,
and mirrors/ has the code that only mirrors need. docs/guides/backends.md describes the backend for users.
"""
