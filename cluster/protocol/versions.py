"""The versions of the protocol between nodes. A node works with peers of its own release and of the previous one.

A version only adds messages, or adds fields at the end of existing messages, which the previous release ignores. A
feature that needs the latest version asks the gate in membership/upgrade_gate.py.
"""

PREVIOUS_RELEASE = "0.6.0"
PREVIOUS_PROTOCOL = 21
"""The protocol of PREVIOUS_RELEASE."""
LATEST_PROTOCOL = 22
"""The protocol of release 0.7.0."""
FIRST_NEW_TAG = 200
"""Requests that LATEST_PROTOCOL adds have tags from this one on, by which the link keeps them from older peers."""
