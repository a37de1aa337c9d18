"""Copies keys from any store or backup to any other. See docs/copy.md."""
