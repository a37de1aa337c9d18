"""The HTTP connections that an engine uses if it began as a copy of the etcd engine of version 0.1."""

from kvstore.backends.cluster.transport import connections

__all__ = ["Connections"]


class Connections(connections.Connections):
    """A pool of HTTP connections to the members of a store, with the method names of version 0.1."""

    ask = connections.Connections.send
    takes_token = connections.Connections.uses_token
    are_of_this_loop = connections.Connections.belong_to_running_loop
