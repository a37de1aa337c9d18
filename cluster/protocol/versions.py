"""The versions of the protocol between nodes. A node works with peers of its own release and of the previous one.

A version only adds messages, or adds fields at the end of existing messages, which the previous release ignores. A
feature that needs the latest version asks the gate in membership/upgrade_gate.py. Version 23 adds sites, and
deferred writes with W > 1. See "Mixed releases" in docs/design/protocol.md before you raise LATEST_PROTOCOL.
"""

PREVIOUS_RELEASE = "0.7.0"
PREVIOUS_PROTOCOL = 22
"""The protocol of PREVIOUS_RELEASE. The link refuses a peer with a lower one."""
LATEST_PROTOCOL = 23
"""The protocol of this release."""
FIRST_NEW_TAG = 400
"""Requests that PREVIOUS_PROTOCOL lacks have tags from this one on, by which the link keeps them from older peers."""
