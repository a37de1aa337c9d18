"""The client's watches, which report the changes to keys.

Start with watch.py. watched_keys.py turns a backend's event stream into ordered, unique events, and outage.py reports a
lost connection.
"""
