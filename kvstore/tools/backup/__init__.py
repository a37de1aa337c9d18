"""Writes, reads and restores backups.

Start with file.py, which defines the file format. chain.py combines a full backup with incremental ones, rotation.py
keeps the newest backups in a directory, and snapshot_client.py downloads a snapshot from a cluster and restores a
backup into one. encryption.py has the key files and the cipher of encrypted backups.
"""
