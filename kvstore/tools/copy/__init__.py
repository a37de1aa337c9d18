"""Copies keys from any store or backup to any other, for `kvstore copy`. See docs/guides/copy.md.

Start with copier.py, which compares the source with the target and writes the differences. endpoint.py and
backup_source.py give access to a store and to a backup. follower.py keeps the target up to date for a live migration
or a standby, and lag.py and metrics.py report how far it is behind. checkpoint.py records what an unfinished copy has
written. source_guard.py stops a copy whose source was replaced, by comparing the source with a position (position.py)
that source_records.py keeps between runs, and copy_back.py lets it continue once that source has been refilled.
target_guard.py notices a target that was replaced or promoted. policies.py copies the policies.
"""
