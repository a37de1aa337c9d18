"""The public interface for adding an engine, which is an existing store such as etcd that holds the client's data.

Start with `kvstore.engines.engine.Engine`, the protocol that an engine class implements. The class is constructed from
a `kvstore.engines.address.Address`. docs/guides/backends.md explains how to register and test an engine. The code
that uses engines is in `kvstore.backends.engines`.
"""
