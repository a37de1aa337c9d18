"""A gateway that serves Consul's key-value, session and transaction API on top of the kvstore client.

- store: implements Consul's data model with ordinary kvstore keys. Start reading at store/entries.py.
- http: parses Consul's requests, checks the caller, and formats the responses. Start reading at http/server.py.

The gateway keeps no state of its own, so several gateways can serve one store, and each can be killed at any moment.
docs/design/consul-gateway.md explains the design, and docs/guides/consul.md lists the differences from Consul.
"""
