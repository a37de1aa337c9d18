"""The messages between nodes, by subject. replication.py also has the unions of all requests and replies."""
