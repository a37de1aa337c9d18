"""The client on an existing distributed engine: docs/engines.md. Begin with engine.py, then store.py."""
