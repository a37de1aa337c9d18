"""Watches: replicas note what they accept, and a node with watchers makes events of that. See docs/watch.md."""
