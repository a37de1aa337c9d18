"""What a mirror needs from an engine in addition to a watch.

watch_progress.py and revision_feed.py prove that a mirror is current. comparison.py, marker_lease.py and key_ranges.py
let a mirror reconnect without listing its prefix.
"""
