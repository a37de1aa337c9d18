"""Increments, appends and patches without a quorum. See "The outbox" in docs/design/protocol.md.

service.py takes the changes and adds them to weak reads, store.py keeps them on disk, and delivery.py applies each of
them exactly once. progress.py lets a session wait for a delivery, and dropped.py reports the changes that are not
applied. sweeper.py deletes the markers that deliveries leave behind.
"""
