"""The backend that talks to the nodes of a kvstore cluster over HTTP.

Start with store.py, which implements the Store interface; locks.py and watch.py do that for locks and watches. Each
request then passes through these layers:

    encoding/     converts operations to requests, and responses to results or errors
    nodes.py      sends a request and returns its final response; admin commands use it directly
    retries/      makes the attempts of one request, and decides when a retry is safe
    pool/         tracks the state of each node, and chooses the order in which nodes are tried
    routing/      finds a near node that can serve a key without forwarding the request
    transport/    sends one HTTP request to one node, without retries
"""
