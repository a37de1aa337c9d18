"""Sends the same random requests to a real Consul and to the gateway, and compares every response.

- generator.py chooses the requests, and steps.py sends them.
- pairing.py records which indexes and session ids of the two servers correspond.
- differences.py lists every difference that is tolerated.
- run.py compares the responses and counts the outcomes.

Start a long run with `python -m tests.e2e.consul.differential --steps 100000 --seed 1 --store cluster`.
"""
