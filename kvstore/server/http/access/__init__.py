"""Access control: decides whether a request may use this node, and what its token permits.

`guard.py` checks the HTTP version and the Host and Origin headers of every request. `authorization.py` authenticates
the token and checks its permissions; start reading there. `paging.py` limits a listing to the permitted keys.
"""
